"""Decide whether a statement combines the values of topics that have different units.

A value's unit follows from its topic and log, so only the `where` conditions and the group keys that use nothing else
can keep units apart. Outside a query directly on the table, they count only if each row of the statement is certain to
keep its topic. In any other construct that combines rows, all rows count as one group, so a right statement may be
refused.
"""

import json
import re
from collections import Counter
from collections.abc import Collection, Iterator
from functools import cache, cached_property
from typing import Any

import duckdb
import pyarrow as pa

from .statements import TABLE, Node, quoted

type Origin = tuple[str, bytes]  # a reading's log and topic
type Group = tuple[Any, ...]  # identifies rows that the statement combines

ALL_ROWS: Group = ()
_ORIGIN = frozenset({"topic", "log"})
_VALUELESS = _ORIGIN | {"time", "commit_time", "log_offset", "qos", "retain"}  # columns without a field's values
_TOPIC: Node = {"class": "COLUMN_REF", "type": "COLUMN_REF", "column_names": ["topic"]}
_STARS = ("STAR", "POSITIONAL_REFERENCE")
_CALL = re.compile(r'(\w+)"?\(')


class Mixing:
    """Which rows one or more statements combine. `trees` has None for a statement without a syntax tree."""

    def __init__(self, trees: list[Node | None]) -> None:
        is_opaque = None in trees or any(map(_hides_table, _below(trees)))
        self._nodes = nodes = list(_below(trees if is_opaque else _without_valueless_scans(trees)))
        self._queries = [node for node in nodes if node.get("type") == "SELECT_NODE"]
        self._scans = list(filter(_is_scan, self._queries))
        tables = Counter(node["table_name"].lower() for node in nodes if node.get("table_name"))
        if is_opaque or len(self._scans) < tables[TABLE]:
            self._scans = []  # some use of the table has no known condition
        is_repeated = any(count > 1 for count in tables.values())
        is_summary = any(node.get("type") == "PIVOT" or node.get("show_type") == "SUMMARY" for node in nodes)
        pairs_topics = any(map(_pairs_topics, nodes))
        # Each grouping is the keys of some rows that are combined, and the query whose conditions select these rows.
        self._groupings: list[tuple[list[Node], Node | None]] = []
        if is_opaque or is_summary or len(trees) > 1 or (is_repeated and pairs_topics):
            self._groupings.append(([], None))
        else:
            renamed = {name for node in nodes for name in _new_names(node)}
            valueless = frozenset() if "*" in renamed else _VALUELESS - renamed
            keeps_topics = not pairs_topics and valueless >= _ORIGIN
            for query in self._queries:
                is_known = keeps_topics or _is_scan(query)
                self._groupings += [(keys, query) if is_known else ([], None) for keys in _key_lists(query, valueless)]
            if is_repeated and any(node.get("type") == "JOIN" for node in nodes):
                self._groupings.append(([_TOPIC] if keeps_topics else [], None))
        # The statement's own connection is busy with the scan that asks for the groups.
        self._connection = duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False})

    def groups_of(self, origins: Collection[Origin]) -> dict[Origin, list[Group]]:
        """Return the groups of each origin that the statement's conditions may select."""
        listed = list(origins)
        try:
            rows = self._evaluate(listed)
        except duckdb.Error:  # an expression may be valid only for the rows that another condition selects
            return {origin: [ALL_ROWS] if self._groupings else [] for origin in origins}
        return {listed[index]: [one for one in enumerate(keys) if one[1] is not None] for index, *keys in rows}

    def ranks_by(self, name: str) -> bool:
        """Return whether a column decides which rows remain, as in `order by v limit 1`."""
        limited = (one for one in self._queries if any("LIMIT" in part["type"] for part in one["modifiers"]))
        names = _names([_first_sort_key(query) for query in limited])
        while more := _names([one for one in self._nodes if "class" in one and one["alias"].lower() in names]) - names:
            names |= more
        return name.lower() in names

    def compares(self, name: str) -> bool:
        """Return whether a condition compares a column."""
        clauses = [query.get(clause) for query in self._queries for clause in ("where_clause", "having", "qualify")]
        return name.lower() in _names([one for one in _below(clauses) if one.get("class") in ("COMPARISON", "BETWEEN")])

    def _evaluate(self, origins: list[Origin]) -> list[tuple[Any, ...]]:
        """Return the index of each origin that a scan selects, and its key in each grouping. Raises duckdb.Error."""
        columns = {
            "log": [log for log, _ in origins],
            "topic": [topic.decode(errors="replace") for _, topic in origins],
            "origin": range(len(origins)),
        }
        self._connection.register(TABLE, pa.table(columns))
        return self._connection.execute(self._evaluation).fetchall()

    @cached_property
    def _evaluation(self) -> str:
        columns = ["origin"]
        for keys, query in self._groupings:
            key = f"row({_as_sql(self._connection, keys)})::varchar" if keys else "''"
            columns.append(f"(select {key} {self._selection(query)} and origin = listed.origin)")
        selections = list(map(self._selection, self._scans)) or [self._selection(None)]
        selected = " union ".join(f"select origin {one}" for one in selections)
        return f"select {', '.join(columns)} from ({selected}) as listed"  # noqa: S608  the user's own SQL

    def _selection(self, query: Node | None) -> str:
        """Return the FROM and WHERE clauses for the origins that a query's own conditions may select."""
        if query is None:
            return f"from {TABLE} where true"
        conditions = filter(_is_of_origin, _conjuncts(query["where_clause"]))
        where = " and ".join(f"({_as_sql(self._connection, [one])})" for one in conditions) or "true"
        table = query["from_table"]
        while table["type"] == "JOIN":  # a left join may have NULL as the other side's topic
            table = table["left"]
        return f"from {TABLE} as {quoted(table['alias'] or table.get('table_name', TABLE))} where {where}"


def _as_sql(connection: duckdb.DuckDBPyConnection, expressions: list[Node]) -> str:
    ((template,),) = connection.execute("select json_serialize_sql('select 1')").fetchall()
    tree = json.loads(template)
    tree["statements"][0]["node"]["select_list"] = [one | {"alias": ""} for one in expressions]
    ((text,),) = connection.execute("select json_deserialize_sql(?::json)", [json.dumps(tree)]).fetchall()
    return str(text).removeprefix("SELECT ")


def _below(node: Any, *, enters_queries: bool = True) -> Iterator[Node]:
    """Yield a node, or those of a list, and all nodes below."""
    if isinstance(node, dict) and (enters_queries or "cte_map" not in node):
        yield node
        node = list(node.values())
    for child in node if isinstance(node, list) else ():
        yield from _below(child, enters_queries=enters_queries)


def _names(node: Any) -> set[str]:
    return {one["column_names"][-1].lower() for one in _below(node) if one.get("class") == "COLUMN_REF"}


def _is_scan(query: Node) -> bool:
    """Return whether a query reads only the table, with the table's own column names."""
    table = query["from_table"]
    return table["type"] == "BASE_TABLE" and table["table_name"].lower() == TABLE and not table["column_name_alias"]


def _hides_table(node: Node) -> bool:
    """Return whether a node redefines the table, or is a function that takes a table's name or a statement as text."""
    if str(node.get("key")).lower() == TABLE:
        return True
    return node.get("type") == "TABLE_FUNCTION" and bool(
        re.search("query|sql|histogram", node["function"].get("function_name", ""), re.IGNORECASE)
    )


def _uses_only(node: Any, names: frozenset[str]) -> bool:
    return _names(node) <= names and all(one.get("class") not in _STARS for one in _below(node))


def _without_valueless_scans(node: Any) -> Any:
    """Return a tree with None in place of each query that reads no field, such as `select max(time) from readings`."""
    if isinstance(node, list):
        return list(map(_without_valueless_scans, node))
    if not isinstance(node, dict):
        return node
    if node.get("type") == "SELECT_NODE" and _is_scan(node) and _uses_only(node, _VALUELESS):
        return None
    return {key: _without_valueless_scans(value) for key, value in node.items()}


def _pairs_topics(node: Node) -> bool:
    """Return whether a node may bring the rows of different topics together, without an aggregate or a window."""
    if node.get("class") == "SUBQUERY":
        return node["subquery"]["node"] is not None
    if "cte_map" in node and node["type"] != "SELECT_NODE":
        return node.get("setop_type") != "UNION" or any("LIMIT" in part["type"] for part in node["modifiers"])
    if node.get("type") != "JOIN":
        return False
    equalities = (one for one in _conjuncts(node["condition"]) if one["type"] == "COMPARE_EQUAL")
    sides = ([one[side].get("column_names", [""]) for side in ("left", "right")] for one in equalities)
    is_by_topic = "topic" in node["using_columns"] or any(a != b and a[-1] == b[-1] == "topic" for a, b in sides)
    return not is_by_topic or node["join_type"] not in ("INNER", "LEFT")


def _new_names(node: Node) -> list[str]:
    """Return the column names to which a node gives another meaning, or `*` if they may be any."""
    is_union = "cte_map" in node and node["type"] != "SELECT_NODE"
    if is_union or any(map(node.get, ("column_name_alias", "aliases", "rename_list", "replace_list"))):
        return ["*"]
    return [node["alias"].lower()] if "class" in node else []


def _key_lists(query: Node, valueless: frozenset[str]) -> Iterator[list[Node]]:
    """Yield the keys that depend only on the origin, for a query's windows, aggregates and DISTINCT ON."""
    nodes = list(_below(list(query.values()), enters_queries=False))
    key_lists = [one["partitions"] for one in nodes if one.get("class") == "WINDOW" and not _uses_only(one, valueless)]
    if any(map(_is_aggregate, nodes)):
        key_lists.append(_group_keys(query))
    orders = [order["expression"] for part in query["modifiers"] for order in part.get("orders", ())]
    for targets in filter(None, (part.get("distinct_on_targets") for part in query["modifiers"])):
        keys = [_resolved(one, query) for one in targets]
        if _names([_resolved(one, query) for one in orders]) - _names(keys) - valueless:
            key_lists.append(keys)
    return (list(filter(_is_of_origin, keys)) for keys in key_lists)


def _group_keys(query: Node) -> list[Node]:
    if query["aggregate_handling"] == "FORCE_AGGREGATES":  # GROUP BY ALL
        return list(query["select_list"])
    in_all_sets = (
        key for index, key in enumerate(query["group_expressions"]) if all(index in one for one in query["group_sets"])
    )
    return [key if _is_of_origin(key) else _resolved(key, query) for key in in_all_sets]


def _first_sort_key(query: Node) -> Node | None:
    keys = (order["expression"] for modifier in query["modifiers"] for order in modifier.get("orders", ()))
    return next((query["select_list"][0] if key["class"] == "STAR" else _resolved(key, query) for key in keys), None)


def _resolved(key: Node, query: Node) -> Node:
    """Return the select item that a key names by its position or alias, or else the key."""
    name = [part.lower() for part in key.get("column_names", ())]
    is_counted = True  # until a `*` shifts the positions
    for position, item in enumerate(query["select_list"], 1):
        is_counted = is_counted and all(one.get("class") != "STAR" for one in _below(item))
        if name == [item["alias"].lower()] or (is_counted and key.get("literal", {}).get("text") == str(position)):
            return dict(item)
    return key


def _conjuncts(condition: Node | None) -> list[Node]:
    if condition is not None and condition["type"] == "CONJUNCTION_AND":
        return [one for child in condition["children"] for one in _conjuncts(child)]
    return [] if condition is None else [condition]


def _is_of_origin(expression: Node) -> bool:
    """Return whether an expression depends on a row's topic or log, and on nothing else."""
    names = _names(expression)
    others = (*_STARS, "SUBQUERY", "WINDOW")
    has_more = any(one.get("class") in others or _is_aggregate(one) for one in _below(expression))
    return bool(names) and names <= _ORIGIN and not has_more


def _is_aggregate(node: Node) -> bool:
    return node.get("class") == "FUNCTION" and node["function_name"].lower() in _aggregates()


@cache
def _aggregates() -> frozenset[str]:
    """Return the names of DuckDB's aggregate functions, and of its macros that call one, such as `geomean`."""
    with duckdb.connect(config={"threads": 1}) as connection:
        listing = "select function_name, function_type, macro_definition from duckdb_functions()"
        functions = connection.execute(listing).fetchall()
    names = {name for name, kind, _ in functions if kind == "aggregate"}
    calls = [(name, _CALL.findall(text.lower())) for name, kind, text in functions if kind == "macro"]
    while more := {name for name, called in calls if name not in names and not names.isdisjoint(called)}:
        names |= more
    return frozenset(names)
