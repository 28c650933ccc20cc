"""Get DuckDB's bound plans of a statement, in which names, stars, macros and views are resolved."""

import json
import re
from collections.abc import Iterator

import duckdb
import pyarrow as pa

from highway.exporting.statements import TABLE, Node

# Later statements depend on these. They are run on an empty table, and change nothing outside the scratch database.
_DEFINITIONS = ("LOGICAL_CREATE_TABLE", "LOGICAL_CREATE_VIEW", "LOGICAL_CREATE_MACRO", "LOGICAL_SET")
# DuckDB has no plan for a PIVOT whose columns depend on the data. It computes the same as a GROUP BY.
_PIVOT = re.compile(
    r"\bpivot\s+(?P<table>.+)\s+on\s+(?P<on>.+?)\s+using\s+(?P<using>.+?)(?:\s+group\s+by\s+(?P<by>.+?))?"
    r"(?:\s+(?:order\s+by|limit)\b.*|[\s;]*)$",
    re.IGNORECASE | re.DOTALL,
)


class OpaqueError(Exception):
    """The check can't follow the values through a statement."""


def scratch_database(memory_bytes: int) -> duckdb.DuckDBPyConnection:
    """Return an empty database in memory."""
    return duckdb.connect(
        config={
            "memory_limit": f"{memory_bytes}B",
            "temp_directory": "",
            "threads": 1,
            "autoinstall_known_extensions": False,
            "python_enable_replacements": False,
        }
    )


def plans_of(statements: str, schema: pa.Schema, database: duckdb.DuckDBPyConnection) -> Iterator[Node]:
    """Yield the plans of the statements that can give a result. `database` is a `scratch_database`."""
    database.from_arrow(schema.empty_table()).create(TABLE)
    database.execute("set pivot_filter_threshold = 1_000_000")  # so that each column of a PIVOT is an aggregate
    for statement in database.extract_statements(statements):
        is_setting = statement.type == duckdb.StatementType.SET and "variable" not in statement.query.lower()
        if is_setting or statement.type in (duckdb.StatementType.EXPLAIN, duckdb.StatementType.TRANSACTION):
            continue
        plan = _plan(database, statement.query) or _plan(database, _PIVOT.sub(_as_grouping, statement.query))
        if plan is None:
            raise OpaqueError
        if plan["type"] in _DEFINITIONS and plan.get("scope", "VARIABLE") == "VARIABLE":
            database.execute(statement)
        yield plan


def _plan(database: duckdb.DuckDBPyConnection, statement: str) -> Node | None:
    ((text,),) = database.execute("select json_serialize_plan(?::varchar)", [statement]).fetchall()
    return next(iter(json.loads(text).get("plans", ())), None)


def _as_grouping(pivot: re.Match[str]) -> str:
    keys = ", ".join(filter(None, pivot.group("on", "by")))
    return f"select {keys}, {pivot['using']} from {pivot['table']} group by {keys}"
