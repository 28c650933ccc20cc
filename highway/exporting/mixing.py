"""Decide whether a statement combines the values of topics that have different units.

A value's unit follows from its topic and log, so only the `where` conditions and the group keys that use nothing else
can keep units apart. They count only in a query directly on the table. In any other construct that combines rows, all
rows count as one group, so the check may refuse a right statement, but passes no mixture.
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
_CALL = re.compile(r'(\w+)"?\(')


class Mixing:
    """Which rows one or more statements combine. `trees` has None for a statement without a syntax tree."""

    def __init__(self, trees: list[Node | None]) -> None:
        nodes = list(_below(trees))
        self._queries = [node for node in nodes if node.get("type") == "SELECT_NODE"]
        self._scans = list(filter(_is_scan, self._queries))
        tables = Counter(node["table_name"].lower() for node in nodes if node.get("table_name"))
        is_opaque = None in trees or any(map(_hides_table, nodes))
        if is_opaque or len(self._scans) < tables[TABLE]:
            self._scans = []  # some use of the table has no known condition
        is_repeated = len(trees) > 1 or any(count > 1 for count in tables.values())
        is_summary = any(node.get("type") == "PIVOT" or node.get("show_type") == "SUMMARY" for node in nodes)
        key_lists = [keys for query in self._queries for keys in _key_lists(query)]
        self._combines_all = is_opaque or is_repeated or is_summary or [] in key_lists
        self._key_lists = [] if self._combines_all else key_lists
        # The statement's own connection is busy with the scan that asks for the groups.
        self._connection = duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False})

    def groups_of(self, origins: Collection[Origin]) -> dict[Origin, list[Group]]:
        """Return the groups of each origin that the statement's conditions may select."""
        if not self._scans:
            return {origin: [ALL_ROWS] if self._combines_all else [] for origin in origins}
        listed = list(origins)
        found: dict[Origin, list[Group]] = {}
        try:
            for index, *values in self._evaluate(listed):
                found[listed[index]] = [ALL_ROWS] if self._combines_all else list(enumerate(values))
        except duckdb.Error:  # an expression may be valid only for the rows that another condition selects
            return {origin: [ALL_ROWS] if self._combines_all or self._key_lists else [] for origin in origins}
        return found

    def ranks_by(self, name: str) -> bool:
        """Return whether a column decides which rows remain, as in `order by v limit 1`."""
        limited = (one for one in self._queries if any("LIMIT" in part["type"] for part in one["modifiers"]))
        return any(name.lower() in _names(_first_sort_key(query)) for query in limited)

    def compares(self, name: str) -> bool:
        """Return whether a condition compares a column."""
        clauses = [query.get(clause) for query in self._queries for clause in ("where_clause", "having", "qualify")]
        return name.lower() in _names([one for one in _below(clauses) if one.get("class") in ("COMPARISON", "BETWEEN")])

    def _evaluate(self, origins: list[Origin]) -> list[tuple[Any, ...]]:
        """Return the index of each origin that a scan selects, and its value of each key list. Raises duckdb.Error."""
        columns = {
            "log": [log for log, _ in origins],
            "topic": [topic.decode(errors="replace") for _, topic in origins],
            "origin": range(len(origins)),
        }
        self._connection.register(TABLE, pa.table(columns))
        return self._connection.execute(self._evaluation).fetchall()

    @cached_property
    def _evaluation(self) -> str:
        keys = [f"row({_as_sql(self._connection, some)})::varchar" for some in self._key_lists]
        queries = []
        for scan in self._scans:
            conditions = filter(_is_of_origin, _conjuncts(scan["where_clause"]))
            where = " and ".join(f"({_as_sql(self._connection, [one])})" for one in conditions) or "true"
            alias = quoted(scan["from_table"]["alias"] or TABLE)
            queries.append(f"select {', '.join(['origin', *keys])} from {TABLE} as {alias} where {where}")  # noqa: S608  the user's own SQL
        return " union all ".join(queries)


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
    """Return whether a node is a function that takes a table's name or a statement as text."""
    return node.get("type") == "TABLE_FUNCTION" and bool(
        re.search("query|sql|histogram", node["function"].get("function_name", ""), re.IGNORECASE)
    )


def _key_lists(query: Node) -> Iterator[list[Node]]:
    """Yield the keys that depend only on the origin, for each window of a query, and for its aggregates."""
    nodes = list(_below(list(query.values()), enters_queries=False))
    key_lists = [node["partitions"] for node in nodes if node.get("class") == "WINDOW"]
    if any(map(_is_aggregate, nodes)):
        key_lists.append(_group_keys(query))
    for keys in key_lists:
        yield list(filter(_is_of_origin, keys)) if _is_scan(query) else []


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
    others = ("STAR", "POSITIONAL_REFERENCE", "SUBQUERY", "WINDOW")
    has_more = any(one.get("class") in others or _is_aggregate(one) for one in _below(expression))
    return bool(names) and names <= {"topic", "log"} and not has_more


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
