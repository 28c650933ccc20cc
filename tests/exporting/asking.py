"""Run SQL over payloads in memory."""

from types import SimpleNamespace

from highway.descriptions import UNDESCRIBED, Description
from highway.exporting.rows import parse_columns
from highway.exporting.sql import run_query
from highway.readings.decoding import as_columns, parse_payload
from highway.readings.selection import Part


def ask(statement, logs, *, sampled=None, fields=(), census=()):
    """Return the rows and the warnings. The first `sampled` payloads are the sample.

    `logs` has payloads by description, or by description and topic.
    """
    parts = []
    for key, payloads in (logs if isinstance(logs, dict) else {UNDESCRIBED: logs}).items():
        description, topic = (key, b"a") if isinstance(key, Description) else key
        parts.append(Part("log", description, as_columns([(0, 0, 0, topic, b"", one.encode()) for one in payloads])))
    sample = [(part.description, parse_payload(payload)) for part in parts for payload in part.messages.payloads][
        :sampled
    ]
    source = SimpleNamespace(
        descriptions={}, has_period=False, read=lambda **_: iter(parts), sample=lambda: sample, census=lambda: census
    )
    with run_query(statement, source, parse_columns(fields), 1 << 28) as result:
        return [row for batch in result.batches for row in batch], "\n".join(result.take_warnings())
