"""Decide whether a PostgreSQL error concerns the whole database, one topic, or one message.

Extensions and triggers may raise any SQLSTATE, so only the two drastic results need evidence: stopping the sink, and
creating a dead letter. After any other error, the row waits with its topic, which loses nothing and stops no other.

The server translates its messages, so the rules use the SQLSTATE and the name of the C function that raised the error.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

lazy import asyncpg

from highway.forwarding.policy import SendFailure

from .sink import RefusedError, TargetError

# SQLSTATEs and their classes, from appendix A of PostgreSQL's manual.
_ABOUT_DATABASE = (
    "08",  # connection exception, also from PgBouncer
    "25",  # invalid transaction state, as on a read-only standby
    "26",  # a pooler has lost the prepared statement
    "28",  # invalid authorization
    "3D",  # the database doesn't exist
    "40",  # transaction rollback, as after a deadlock
    "53",  # insufficient resources
    "55P03",  # lock timeout
    "57",  # operator intervention, including statement timeouts
    "58",  # system error
    "72",  # snapshot too old
    "F0",  # configuration file error
)
# With these classes, COPY refuses to start: the table, a column or a privilege is missing, or row-level security
# applies. Such an error has no context. With a context, the error comes from a row or a trigger.
_ABOUT_STATEMENT = ("0A", "3F", "42", "55")
_DATA_EXCEPTION = "22"
_ABOUT_VALUES = (_DATA_EXCEPTION, "23", "P0")  # 23 is a violated constraint, and P0 an exception in PL/pgSQL
_SEQUENCE_EXHAUSTED = "2200H"
_PROGRAM_LIMIT = "54"

# Functions of the server that raise errors whose SQLSTATE is ambiguous.
_WRAPAROUND = ("GetNewTransactionId", "GetNewMultiXactId")
_MISSING_PARTITION = "ExecFindPartition"
_NARROWING_CASTS = ("int84", "int82")  # these fail once a bigint sequence outgrows its integer or smallint column
_OVERSIZED_VALUE = (
    "RelationGetBufferForTuple",
    "index_form_tuple",
    "index_form_tuple_context",
    "_bt_check_third_page",
    "GinFormTuple",
    "check_stack_depth",  # deeply nested JSON
)

# A value may contain quotation marks itself, so the match extends to the last one. Translations use guillemets.
_QUOTED_VALUE = re.compile(r' ?["«»„“「].*["«»“”」]', re.DOTALL)
_COLUMN = re.compile(r"^COPY [^:\n]*, column ([^:\n]+):", re.MULTILINE)


@contextmanager
def translated(*, has_rows: bool = False) -> Iterator[None]:
    """Raise asyncpg's errors as TargetError. If the statement `has_rows` that may be the cause, raise RefusedError."""
    try:
        yield
    except asyncpg.PostgresError as error:
        failure = failure_of(error) if has_rows else SendFailure.UNAVAILABLE
        if failure is SendFailure.UNAVAILABLE:
            raise TargetError(f"PostgreSQL: {_reason_of(error)}") from error
        raise RefusedError(_reason_of(error), failure) from error
    except (asyncpg.InterfaceError, asyncpg.InternalClientError, OSError, TimeoutError) as error:
        raise TargetError(f"PostgreSQL: {str(error) or 'no answer'}") from error


def failure_of(error: Any) -> SendFailure:
    """Classify an `asyncpg.PostgresError` from copying or committing rows."""
    sqlstate, function = error.sqlstate or "", error.server_source_function
    # The context starts with the innermost call, which is COPY itself unless a trigger or function was running.
    is_from_copy = (error.context or "").startswith("COPY ")
    if sqlstate.startswith(_ABOUT_DATABASE) or function in _WRAPAROUND:
        return SendFailure.UNAVAILABLE
    if sqlstate.startswith(_ABOUT_STATEMENT) and not error.context:
        return SendFailure.UNAVAILABLE
    if sqlstate == _SEQUENCE_EXHAUSTED:
        # Every row needs a column's default, but a trigger may use its sequence only for some topics.
        return SendFailure.UNAVAILABLE if is_from_copy else SendFailure.CORRECTABLE
    if function == _MISSING_PARTITION or (is_from_copy and function in _NARROWING_CASTS):
        return SendFailure.CORRECTABLE
    is_oversized = sqlstate.startswith(_PROGRAM_LIMIT) and is_from_copy and function in _OVERSIZED_VALUE
    return SendFailure.UNFIT if is_oversized or sqlstate.startswith(_ABOUT_VALUES) else SendFailure.CORRECTABLE


def _reason_of(error: Any) -> str:
    column = _COLUMN.search(error.context or "")
    return reason_without_value(error.sqlstate or "", str(error.args[0]), column[1] if column else None)


def reason_without_value(sqlstate: str, text: str, column: str | None) -> str:
    """Return the server's message. A quoted value is replaced by its column, because the broker logs no payloads."""
    if not sqlstate.startswith(_DATA_EXCEPTION) or sqlstate == _SEQUENCE_EXHAUSTED:
        return text
    text = _QUOTED_VALUE.sub("", text).strip(": ")
    return f"{text} (column {column})" if column else text
