"""Determine which topics' values a statement computes with together.

Expressions that depend only on `topic` and `log` are taken from the statement, and DuckDB evaluates them for each topic.
So `where topic like 'room/%'` and `group by split_part(topic, '/', 1)` count with their real effect. Any other condition
is assumed to be true, and any other key to separate nothing. As in `statements`, a name stands for all columns with it.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, TypeAlias

import duckdb

from .statements import PASSING, TABLE, Node, Use, Uses, parsed

Topic: TypeAlias = tuple[str, str]  # the log and the topic name

_TOPIC_COLUMNS = frozenset(("log", "topic"))
_ANY_COLUMN = "*"
_NOT_COMPUTING = frozenset(("count", "count_star", "approx_count_distinct", "string_agg", "group_concat", "listagg"))
_TOPICS = "(select unnest($1::varchar[]) as log, unnest($2::varchar[]) as topic)"
_AGGREGATES = """
    select function_name from duckdb_functions() where function_type = 'aggregate'
    union select unnest(['geomean', 'geometric_mean', 'wavg', 'weighted_avg'])  -- these are macros
"""


class TopicGroups:
    """The groups in which one statement combines the values of topics."""

    def __init__(self, connection: duckdb.DuckDBPyConnection, uses: Uses) -> None:
        """`connection` must not be the one that runs the statement."""
        self._connection = connection
        self._uses = uses
        self._selects = [node for node in _nodes(uses.trees) if node.get("type") == "SELECT_NODE"]
        self._aliased = [item for select in self._selects for item in select["select_list"] if item["alias"]]
        self._groupings: dict[str, list[str]] = {}  # by column name

    def of(self, name: str, topics: Sequence[Topic]) -> dict[Topic, list[str]]:
        """Return the groups in which a column is computed with, for each of the topics that the statement selects."""
        if name not in self._groupings:
            self._groupings[name] = list(dict.fromkeys(self._groupings_of(name)))
        rows = self._connection.execute(
            f"from {_TOPICS} select log, topic, [{', '.join(self._groupings[name])}] where {self._selection}",
            [[log for log, _ in topics], [topic for _, topic in topics]],
        ).fetchall()
        return {(log, topic): [f"{at} {key}" for at, key in enumerate(keys) if key] for log, topic, keys in rows}

    @cached_property
    def _scans(self) -> list[list[Node]]:
        """For each time that the statement reads the table, the conditions on the topic."""
        return [
            [one for one in self._conditions(select["where_clause"]) if _qualifiers(one) <= {"", _name_of(table)}]
            for select in self._selects
            for table in _own_nodes(select["from_table"])
            if table.get("table_name", "").lower() == TABLE
        ]

    @cached_property
    def _selection(self) -> str:
        scans = self._scans if self._uses.is_parsed else []
        return " or ".join(map(self._all_of, scans)) or "true"

    def _groupings_of(self, name: str) -> Iterator[str]:
        """Yield SQL for a topic's group in each computation with a column. It is NULL for a topic that takes no part."""
        if Use.COMPUTED in self._uses.of(name):
            # A statement that shows or tests the topic can tell what `v > 30` means for each.
            mentions = _count_topic_columns(self._uses.trees) - _count_topic_columns(self._scans)
            yield "topic" if mentions > 0 else "'all'"
        for select in self._selects:
            for call in _own_nodes(list(select.values())):
                if call.get("function_name", "").lower() in self._aggregates and self._reads(call["arguments"], name):
                    yield self._grouping(call, select)

    def _grouping(self, call: Node, select: Node) -> str:
        conditions = self._conditions(call.get("filter") or call.get("filter_expr"))
        if select["from_table"]["type"] != "JOIN":
            conditions += self._conditions(select["where_clause"])
        keys = [self._resolved(key) for key in (call["partitions"] if "partitions" in call else _group_keys(select))]
        texts = [self._sql(key) for key in keys if self._is_of_topic(key)]
        if _count_topic_columns(call["arguments"]):  # such as a CASE that converts the values of some topics
            texts = ["topic"]
        return f"case when {self._all_of(conditions)} then row({', '.join(['0', *texts])})::varchar end"

    @cached_property
    def _aggregates(self) -> set[str]:
        names = {name for (name,) in self._connection.execute(_AGGREGATES).fetchall()}
        return {name for name in names - _NOT_COMPUTING if not PASSING.fullmatch(name)}

    def _reads(self, expressions: Any, name: str) -> bool:
        """Return whether expressions may depend on a column, directly or through aliases."""
        names: set[str] = set()
        found = _names_in(expressions)
        while found - names:
            names |= found
            found = _names_in([item for item in self._aliased if item["alias"].lower() in names])
        return not names.isdisjoint((name.lower(), _ANY_COLUMN))

    def _conditions(self, condition: Node | None) -> list[Node]:
        """Return the parts of a condition that must all be true, and depend only on the topic."""
        if condition is None:
            return []
        if condition["type"] == "CONJUNCTION_AND":
            return [one for part in condition["children"] for one in self._conditions(part)]
        return [condition] if self._is_of_topic(condition) else []

    def _is_of_topic(self, expression: Node) -> bool:
        """Return whether an expression has one value for each topic, unlike `count(topic)` or `random() < 0.5`."""
        names = _names_in(expression)
        if not names or not names <= _TOPIC_COLUMNS or "getvariable" in json.dumps(expression).lower():
            return False
        try:
            self._connection.execute(f"from {_TOPICS} where {self._sql(expression)} is null", [[], []])
        except duckdb.Error:
            return False
        return True

    def _resolved(self, key: Node) -> Node:
        """Return the expression that a key names, if it is an alias."""
        name = key["column_names"][-1].lower() if key["class"] == "COLUMN_REF" else None
        return next((item for item in self._aliased if item["alias"].lower() == name), key)

    def _all_of(self, conditions: Iterable[Node]) -> str:
        return f"({' and '.join(map(self._sql, conditions)) or 'true'})"

    def _sql(self, expression: Node) -> str:
        """Return an expression as SQL that is NULL where it fails, because other conditions may guard it."""
        bare = json.loads(json.dumps(expression | {"alias": ""}))
        for node in _nodes(bare):
            if "column_names" in node:
                node["column_names"] = node["column_names"][-1:]
        tree = {"statements": [{"node": {**(parsed(self._connection, "select 1") or {}), "select_list": [bare]}}]}
        ((text,),) = self._connection.execute("select json_deserialize_sql(?::json)", [json.dumps(tree)]).fetchall()
        return f"try({text.removeprefix('SELECT ')})"


def _nodes(tree: Any, *, with_subqueries: bool = True) -> Iterator[Node]:
    if isinstance(tree, dict) and (with_subqueries or "cte_map" not in tree):
        yield tree
        tree = list(tree.values())
    for part in tree if isinstance(tree, list) else ():
        yield from _nodes(part, with_subqueries=with_subqueries)


def _own_nodes(tree: Any) -> Iterator[Node]:
    return _nodes(tree, with_subqueries=False)


def _group_keys(select: Node) -> list[Node]:
    """Return the expressions that all grouping sets of a query have."""
    items: list[Node] = select["select_list"]
    if select["aggregate_handling"] == "FORCE_AGGREGATES":  # GROUP BY ALL
        return items
    by_position = {str(position): item for position, item in enumerate(items, start=1)}
    return [
        by_position.get(key.get("literal", {}).get("text"), key)
        for index, key in enumerate(select["group_expressions"])
        if all(index in one for one in select["group_sets"])
    ]


def _names_in(tree: Any) -> set[str]:
    """Return the names of the columns in expressions. A subquery or a star can bring in any."""
    return {
        node["column_names"][-1].lower() if node["class"] == "COLUMN_REF" else _ANY_COLUMN
        for node in _own_nodes(tree)
        if node.get("class") in ("COLUMN_REF", "STAR", "POSITIONAL_REFERENCE", "SUBQUERY")
    }


def _count_topic_columns(tree: Any) -> int:
    return sum(node["column_names"][-1].lower() in _TOPIC_COLUMNS for node in _nodes(tree) if "column_names" in node)


def _qualifiers(expression: Node) -> set[str]:
    return {".".join(node["column_names"][:-1]).lower() for node in _nodes(expression) if "column_names" in node}


def _name_of(table: Node) -> str:
    return str(table["alias"] or table["table_name"]).lower()
