"""Find all the messages of a batch that PostgreSQL rejects, with one pass inside the server.

COPY stops at the first bad row, and bisecting takes several transactions for each. Screening instead inserts each
message in a subtransaction of its own, and notes the errors. The caller rolls all of that back, and writes the good
messages with COPY as usual. A crash at any point therefore changes nothing, and a rejection that screening misses is
still found by bisecting.

PL/pgSQL learns less about an error than a client does. Screening therefore ends at the first error that `failure_of`
might not take for a dead letter, such as a missing partition.

A table is screened only if an INSERT for each row does the same as one COPY. A statement trigger would run once for
each row, and a rule (CREATE RULE) could reject a row that COPY accepts, because COPY ignores rules.
"""

import asyncio
import json
import re
from collections.abc import Sequence
from typing import Any

lazy import asyncpg

from .postgresql_errors import reason_without_value
from .rows import Row, by_message

# PostgreSQL runs only the statement triggers and rules of the table that a statement names, and not those of its
# partitions or of a hypertable's chunks. In `tgtype`, 1 means FOR EACH ROW and 4 means INSERT; `ev_type` 3 is INSERT.
_DIFFERS_FROM_COPY = """
    SELECT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = to_regclass($1) AND tgtype & 5 = 4 AND tgenabled <> 'D')
        OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = to_regclass($1) AND ev_type = '3' AND ev_enabled <> 'D')
"""
# DO has neither parameters nor a result, so a setting of the transaction carries both.
_SEND_MESSAGES = "SELECT set_config('highway.screening', $1, true) IS NULL"
_FETCH_ERRORS = "SELECT current_setting('highway.screening')"
_SCREEN = """
    DO $screening$
    DECLARE
        candidate {table}%ROWTYPE;
        message jsonb;
        cells jsonb;
        converted_column text;
        violated_constraint text;
        violated_column text;
        violated_domain text;
        is_unfit boolean;
        place integer := 0;
        errors jsonb[] := ARRAY[]::jsonb[];
    BEGIN
        FOR message IN SELECT jsonb_array_elements(current_setting('highway.screening')::jsonb) LOOP
            BEGIN
                FOR number IN 0 .. jsonb_array_length(message) - 1 LOOP
                    cells := message -> number;
                    {conversions}
                    converted_column := NULL;
                    INSERT INTO {table} ({columns}) VALUES ({values});
                END LOOP;
                -- Check deferred constraints only now, because a trigger may add the row that a foreign key needs.
                SET CONSTRAINTS ALL IMMEDIATE;
                SET CONSTRAINTS ALL DEFERRED;
            EXCEPTION WHEN OTHERS THEN
                GET STACKED DIAGNOSTICS violated_constraint = CONSTRAINT_NAME, violated_column = COLUMN_NAME,
                    violated_domain = PG_DATATYPE_NAME;
                is_unfit := CASE left(SQLSTATE, 2)
                    -- An invalid value, unless it may come from an exhausted sequence.
                    WHEN '22' THEN converted_column IS NOT NULL OR SQLSTATE NOT IN ('22003', '2200H')
                    -- A violated constraint. A missing partition has the same class, but names none.
                    WHEN '23' THEN violated_constraint || violated_column || violated_domain <> ''
                    -- An exception that a trigger has raised.
                    WHEN 'P0' THEN true
                    ELSE false
                END;
                EXIT WHEN NOT is_unfit;
                errors := array_append(errors, jsonb_build_array(place, SQLSTATE, SQLERRM, converted_column));
            END;
            place := place + 1;
        END LOOP;
        PERFORM set_config('highway.screening', to_jsonb(errors)::text, true);
    END $screening$
"""
# An assignment converts text to the column's type, as COPY does.
_CONVERSION = """converted_column := '{name}'; candidate."{name}" := cells ->> {number};"""
_UNSUPPORTED = ("0A", "42")  # the SQLSTATE classes of a missing feature, language or privilege

_ESCAPE = re.compile(r"\\(.)")
_ESCAPED = {"\\": "\\", "t": "\t", "n": "\n", "r": "\r"}


class Screening:
    """Screens batches for one table, during one connection."""

    def __init__(self, connection: Any, table: str, columns: Sequence[str]) -> None:
        """`table` is quoted. The configuration allows only names that need no escaping."""
        self.is_supported = True  # False once the server has refused it, as for a user who may not use PL/pgSQL
        self._connection = connection
        self._table = table
        self._statement = _SCREEN.format(
            table=table,
            columns=", ".join(f'"{name}"' for name in columns),
            values=", ".join(f'candidate."{name}"' for name in columns),
            conversions=" ".join(_CONVERSION.format(name=name, number=number) for number, name in enumerate(columns)),
        )

    async def find_unfit(self, rows: Sequence[Row], data: bytes) -> dict[tuple[str, int], str]:
        """Return the reason for each rejected message, by `Row.place`. `data` has `rows` in the text format of COPY.

        The result is empty if the table can't be screened. Call it in a transaction, and roll that back.
        """
        messages = by_message(rows)
        try:
            # Ask for each batch, because triggers and rules may come and go during a connection.
            if await self._connection.fetchval(_DIFFERS_FROM_COPY, self._table):
                return {}
            encoded = await asyncio.to_thread(_as_json, messages, data)
            await self._connection.execute(_SEND_MESSAGES, encoded)
            await self._connection.execute(self._statement)
            errors = json.loads(await self._connection.fetchval(_FETCH_ERRORS))
        except asyncpg.PostgresError as error:
            # After another error, such as a statement timeout, half of the batch may succeed.
            self.is_supported = not (error.sqlstate or "").startswith(_UNSUPPORTED)
            return {}
        return {
            messages[number][0].place: reason_without_value(sqlstate, text, column)
            for number, sqlstate, text, column in errors
        }


def _as_json(messages: Sequence[list[Row]], data: bytes) -> str:
    """Return the cells of each row of each message. They come from `data`, so that they are exactly those of COPY."""
    lines = iter(data.decode().split("\n"))
    cells = [[_cells_of(next(lines)) for _ in rows] for rows in messages]
    return json.dumps(cells, ensure_ascii=False)


def _cells_of(line: str) -> list[str | None]:
    return [_unescaped(cell) if "\\" in cell else cell for cell in line.split("\t")]


def _unescaped(cell: str) -> str | None:
    return None if cell == r"\N" else _ESCAPE.sub(lambda found: _ESCAPED[found[1]], cell)
