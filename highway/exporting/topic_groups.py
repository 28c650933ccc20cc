"""Determine which topics' values a statement computes with together.

Expressions that depend only on `topic` and `log` are taken from the statement, and DuckDB evaluates them for each topic.
So `where topic like 'room/%'` and `group by split_part(topic, '/', 1)` count with their real effect. A statement that
matches topics in another way, as in a join, is trusted to keep them apart. As in `statements`, a name stands for all
columns with it.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, TypeAlias

import duckdb

from .statements import PASSING, PASSING_FIRST, TABLE, Node, Use, Uses, parsed

Topic: TypeAlias = tuple[str, str]  # the log and the topic name

_TOPIC_COLUMNS = frozenset(("log", "topic"))
_ANY_COLUMN = "*"
_NOT_COMPUTING = frozenset(("count", "count_star", "approx_count_distinct", "string_agg", "group_concat", "listagg"))
_TOPICS = "(select unnest($1::varchar[]) as log, unnest($2::varchar[]) as topic)"
# DuckDB's catalogue doesn't list its macros and WITHIN GROUP functions as aggregates.
_AGGREGATES = """
    select function_name from duckdb_functions() where function_type = 'aggregate'
    union select unnest(['geomean', 'geometric_mean', 'wavg', 'weighted_avg', 'percentile_cont', 'percentile_disc'])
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
            if _is_table(table)
        ]

    @cached_property
    def _selection(self) -> str:
        scans = self._scans if self._uses.is_parsed else []
        return " or ".join(map(self._all_of, scans)) or "true"

    def _groupings_of(self, name: str) -> Iterator[str]:
        """Yield SQL for a topic's group in each computation with a column. It is NULL for a topic that takes no part."""
        use = self._uses.of(name)
        if use == Use.READ:
            return
        if self._matches_topics():
            yield "topic"
            return
        mentions = _count_topic_columns(self._uses.trees)
        if Use.COMPUTED in use:
            # A statement that shows the topic, or reads each in its own way, can tell what `v > 30` means for each.
            is_one_selection = len(self._scans) == 1 and mentions == _count_topic_columns(self._scans)
            yield "'all'" if is_one_selection or not mentions else "topic"
        for select in self._selects:
            may_be_of_any_scan = mentions and len(self._scans) > 1 and not _is_table(select["from_table"])
            for call in _own_nodes(list(select.values())):
                if self._is_aggregate_of(call, name):
                    yield "topic" if may_be_of_any_scan else self._grouping(call, select)

    def _matches_topics(self) -> bool:
        """Return whether a join uses the topic, or a condition that can't be evaluated for each topic."""
        for node in _nodes(self._uses.trees):
            if node.get("type") == "JOIN":
                names = self._sources(node["condition"]) | set(map(str.lower, node["using_columns"]))
            else:
                conditions = _conjuncts(node.get("where_clause") or node.get("filter") or node.get("filter_expr"))
                names = self._sources([one for one in conditions if not self._is_of_topic(one)])
            if names & _TOPIC_COLUMNS:
                return True
        return False

    def _is_aggregate_of(self, node: Node, name: str) -> bool:
        function = node.get("function_name", "").lower()
        if function not in self._aggregates or function in _NOT_COMPUTING or PASSING.fullmatch(function):
            return False
        arguments = node["arguments"][1:] if PASSING_FIRST.fullmatch(function) else node["arguments"]
        # WITHIN GROUP has its argument in the ORDER BY.
        return not self._sources([arguments, node.get("order_bys")]).isdisjoint((name.lower(), _ANY_COLUMN))

    def _grouping(self, call: Node, select: Node) -> str:
        conditions = self._conditions(call.get("filter") or call.get("filter_expr"))
        conditions += self._conditions(select["where_clause"])
        keys = [self._resolved(key) for key in (call["partitions"] if "partitions" in call else _group_keys(select))]
        texts = [self._sql(key) for key in keys if self._is_of_topic(key)]
        others = [key for key in keys if not self._is_of_topic(key) and not self._has_aggregate(key)]
        if self._sources([call["arguments"], others]) & _TOPIC_COLUMNS:  # such as a CASE that converts some topics
            texts = ["topic"]
        return f"case when {self._all_of(conditions)} then row({', '.join(['0', *texts])})::varchar end"

    @cached_property
    def _aggregates(self) -> set[str]:
        return {name for (name,) in self._connection.execute(_AGGREGATES).fetchall()}

    def _has_aggregate(self, expression: Node) -> bool:
        return any(node.get("function_name", "").lower() in self._aggregates for node in _own_nodes(expression))

    def _sources(self, expressions: Any) -> set[str]:
        """Return the names that expressions depend on, directly or through aliases."""
        names: set[str] = set()
        found = _names_in(expressions)
        while found - names:
            names |= found
            found = _names_in([item for item in self._aliased if item["alias"].lower() in names])
        return names

    def _conditions(self, condition: Node | None) -> list[Node]:
        return list(filter(self._is_of_topic, _conjuncts(condition)))

    def _is_of_topic(self, expression: Node) -> bool:
        """Return whether an expression has one value for each topic, unlike `count(topic)` or `random() < 0.5`."""
        names = _names_in(expression)
        if not names or not names <= _TOPIC_COLUMNS or len(_qualifiers(expression)) > 1:
            return False
        if "getvariable" in json.dumps(expression).lower():  # variables belong to the statement's connection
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


def _conjuncts(condition: Node | None) -> list[Node]:
    """Return the parts of a condition that must all be true."""
    if condition is not None and condition["type"] == "CONJUNCTION_AND":
        return [one for part in condition["children"] for one in _conjuncts(part)]
    return [] if condition is None else [condition]


def _names_in(tree: Any) -> set[str]:
    """Return the names of the columns in expressions. A subquery or a star can bring in any."""
    names = set()
    for node in _own_nodes(tree):
        if node.get("class") == "COLUMN_REF":
            names.add(node["column_names"][-1].lower())
        elif node.get("class") in ("STAR", "POSITIONAL_REFERENCE", "SUBQUERY"):
            names.add(_ANY_COLUMN)
        elif node.get("schema") not in (None, "", "main"):  # DuckDB parses the `v` in `v.avg()` as a schema
            names.add(node["schema"].lower())
    return names


def _is_table(node: Node) -> bool:
    return bool(node.get("table_name", "").lower() == TABLE)


def _count_topic_columns(tree: Any) -> int:
    return sum(node["column_names"][-1].lower() in _TOPIC_COLUMNS for node in _nodes(tree) if "column_names" in node)


def _qualifiers(expression: Node) -> set[str]:
    return {".".join(node["column_names"][:-1]).lower() for node in _nodes(expression) if "column_names" in node}


def _name_of(table: Node) -> str:
    return str(table["alias"] or table["table_name"]).lower()
