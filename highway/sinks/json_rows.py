"""The JSON form of a row, for web servers and Kafka."""

import json
from base64 import b64encode

from highway.config.forwarders.sinks import SinkSection
from highway.foundations.log_lines import rfc3339

from .rows import Row


def row_as_json(row: Row, section: SinkSection) -> str:
    """Return a JSON object. A payload's escapes may leave lone surrogates in it, so encode it with `errors`."""
    offset, _, time_ms, topic, _, payload = row.record
    item = {"topic": topic.decode(errors="replace"), "time": rfc3339(time_ms), "log": row.log, "offset": offset}
    item.update(zip(section.columns, row.values, strict=True))
    if section.has_payload:
        try:
            item["payload"] = payload.decode()
        except UnicodeDecodeError:
            item["payload_bytes"] = b64encode(payload).decode()
    return json.dumps(item, ensure_ascii=False)
