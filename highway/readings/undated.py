"""Find the readings that lack their configured timestamp. Connection status messages don't need a timestamp."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from highway.descriptions import Description
from highway.storage import Columns

from .batched_readings import split
from .decoding import Decoder, listed_fields, location_of, parse_payloads, value_at, wills_among
from .values import to_number

# Words that identify a connection status message: as the last topic level, or as a field's name or value.
_STATUS_LEVELS = (b"lwt", b"online", b"availability")
_STATUS_WORDS = ("online", "offline", "connected", "disconnected")
_SHOWN_CHARS = 40


class Undated(NamedTuple):
    """A reading without a valid timestamp, which gets its arrival time instead."""

    commit_ms: int
    sent: str | None  # the time field's value, shortened for display; None if the field is missing


def check_timestamps(messages: Columns, description: Description) -> Iterator[tuple[bytes, Undated | None]]:
    """Yield (topic, result) for each message with readings, oldest first.

    The result describes one of the message's readings that lacks a valid timestamp, or is None if there is no such
    reading.
    """
    decoder, path = Decoder(description=description), description.time_keys.path
    assert path is not None
    for part in split(messages, description):
        contents = parse_payloads(part.payloads)
        _, undated = decoder.dates(part, contents)
        others = {*undated, *wills_among(part)}
        verdicts: dict[int, tuple[bytes, Undated | None]] = {
            part.offsets[row]: (topic, None) for row, topic in enumerate(part.topics) if row not in others
        }
        for row in undated:
            if _is_reading(part.topics[row], contents[row], description):
                sent = value_at(contents[row], location_of(path))
                shown = None if sent is None else repr(sent)[:_SHOWN_CHARS]
                verdicts[part.offsets[row]] = part.topics[row], Undated(part.times[row], shown)
        yield from (verdicts[offset] for offset in sorted(verdicts))


def _is_reading(topic: bytes, content: Any, description: Description) -> bool:
    levels = topic.lower().split(b"/")
    if levels[-1] in _STATUS_LEVELS or any(level.startswith(b"$") for level in levels):
        return False  # a `$` level marks a broker's own messages, even below a gateway's topic prefix
    if description.fields:
        described = ((field.name, value_at(content, location_of(field.path))) for field in description.fields)
        return any(value is not None and not _is_status(name, value) for name, value in described)
    # Without configured `fields`, exclude every message that contains a status word. Otherwise, a number such as the
    # uptime in an "online" message would be mistaken for a measurement.
    found = list(listed_fields(content, description))
    has_number = any(to_number(value) is not None for _, value in found)
    return has_number and not any(_is_status(name, value) for name, value in found)


def _is_status(name: str, value: Any) -> bool:
    return name.lower() in _STATUS_WORDS or (isinstance(value, str) and value.lower() in _STATUS_WORDS)
