"""Make up a payload like those of a topic entry's sensors, on which `bad_messages` tries a reader. Any thread may."""

import json
from collections.abc import Iterable
from typing import Any

from highway.descriptions import SENML, Description

from .decoding import WHOLE, Column

_BY_KIND = {"float": 1.5, "integer": 1, "boolean": True, "text": "on"}


def ordinary_payload(description: Description, columns: Iterable[Column], time_ms: int) -> bytes:
    """Return one reading with a value of each kind, the entry's fields, the columns' fields, and a timestamp."""
    kinds = {column.field: column.kind for column in columns}
    kinds |= {field.paths[0]: field.kind for field in description.fields}
    # A key with dots stands for the nested field of that path.
    reading = _BY_KIND | {path: _BY_KIND.get(kind, 1.5) for path, kind in kinds.items()}
    if (time_path := description.time_keys.path) is not None:
        reading[time_path if isinstance(time_path, str) else time_path[0]] = time_ms
    return json.dumps(_as_message(reading, description.readings)).encode()


def _as_message(reading: dict[str, Any], readings: str | None) -> Any:
    if readings is None:
        return reading
    if readings == SENML:
        return [{"n": name, "v": value} for name, value in reading.items()]
    return [reading] if readings == WHOLE else {readings: [reading]}
