"""Find the readings whose timestamp is missing, invalid, or so far ahead that an alarm can be missed.

Connection status messages don't need a timestamp.
"""

from collections.abc import Callable, Iterator, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from highway.descriptions import SENML, DescribedField, Description
from highway.storage import Columns

from .batched_readings import split
from .decoding import Decoder, listed_fields, location_of, parse_payloads, value_at, wills_among
from .times import CLOCK_TOLERANCE_MS
from .values import to_number

# Words that identify a connection status message: as the last topic level, or as a field's name or value.
_STATUS_LEVELS = (b"lwt", b"online", b"availability")
_STATUS_WORDS = ("online", "offline", "connected", "disconnected")
_SHOWN_CHARS = 40
_DRIFT_MS = 600_000  # a logger's clock that is rarely set can drift this far


class Cause(Enum):
    """Why a reading's timestamp isn't used."""

    MISSING = auto()
    INVALID = auto()
    AHEAD = auto()  # only alarms use the arrival time then


class Undated(NamedTuple):
    """A reading that gets its arrival time instead of a timestamp."""

    commit_ms: int
    cause: Cause
    sent: str | None = None  # the invalid value of the time field, shortened for display


def check_timestamps(
    messages: Columns, description: Description, for_ms: Mapping[DescribedField, int], wall_ms: Callable[[int], int]
) -> Iterator[tuple[bytes, Undated | None]]:
    """Yield (topic, result) for each message with readings, oldest first.

    The result describes one of the message's readings whose timestamp isn't used, or is None if there is no such
    reading. `for_ms` has the `for` durations that are measured with timestamps. `wall_ms` returns the wall-clock time
    of a commit time.
    """
    decoder, path = Decoder(description=description), description.time_keys.path
    assert path is not None
    commit_times = dict(zip(messages.offsets, messages.times, strict=True))
    for part in split(messages._replace(times=list(map(wall_ms, messages.times))), description):
        contents = parse_payloads(part.payloads)
        times, undated = decoder.dates(part, contents)
        others = {*undated, *wills_among(part)}
        dated = [row for row in range(len(times)) if row not in others]
        verdicts: dict[int, tuple[bytes, Undated | None]] = {
            part.offsets[row]: (part.topics[row], None) for row in dated
        }
        faults: dict[int, tuple[Cause, str | None]] = {}  # by row
        for row in undated if description.readings != SENML else ():  # SenML has no time keys to correct
            if _is_reading(part.topics[row], contents[row], description):
                sent = value_at(contents[row], location_of(path))
                faults[row] = (Cause.MISSING, None) if sent is None else (Cause.INVALID, repr(sent)[:_SHOWN_CHARS])
        for row in dated:
            if _can_hide_alarm(times[row] - part.times[row], contents[row], for_ms):
                faults[row] = Cause.AHEAD, None
        for row, fault in faults.items():
            offset = part.offsets[row]
            verdicts[offset] = part.topics[row], Undated(commit_times[offset], *fault)
        yield from (verdicts[offset] for offset in sorted(verdicts))


def _can_hide_alarm(ahead_ms: int, content: Any, for_ms: Mapping[DescribedField, int]) -> bool:
    """Return whether a reading is dated too far ahead for the alarm rule of one of its fields.

    The future readings of an upload all get the same arrival time, so a timer misses up to `ahead_ms`. Usual drift is
    tolerated while it is shorter than `for`.
    """
    if ahead_ms <= CLOCK_TOLERANCE_MS:
        return False
    affected = (field for field, duration_ms in for_ms.items() if ahead_ms > min(duration_ms, _DRIFT_MS))
    return any(value_at(content, location_of(field.path)) is not None for field in affected)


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
