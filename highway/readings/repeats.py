"""Leave out the readings that a sensor has sent again, in a topic entry with `readings` and timestamps.

A list begins with *repeats* if all its items up to the topic's newest timestamp equal the last readings with their
timestamps. They must have two timestamps, or be a whole earlier list, because two lists can share one second's events.

The history writer leaves out the repeats within a span. Blocks don't tell where their messages end, so a reader takes
a span for one list, of which any items can be repeats. It also finds those among the messages that no span covers.
"""

from array import array
from collections import defaultdict, deque
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import accumulate, groupby, pairwise
from typing import Any

from highway.descriptions import Description
from highway.storage import Columns

from . import variants
from .blocks import head_of
from .decoding import COMMIT_TIME, arrival_times
from .quality import contents_of
from .runs import Run
from .selection import Period

# How far back a topic's readings are compared. Most MQTT clients keep up to 20 messages in flight.
_MESSAGES = 100
_BLOCKS = 8

type _ByTime = dict[int, list[Any]]


class _Messages:
    """The timestamps and hashes of a topic's last messages. The arrays are flat, because a search may meet 10,000 topics."""

    def __init__(self) -> None:
        self._times, self._hashes = array("q"), array("q")  # of each reading
        self._lengths, self._newest = array("I"), array("q")  # of each message

    def append(self, times: array[int], hashes: array[int]) -> None:
        if len(self._lengths) == _MESSAGES:
            length = self._lengths.pop(0)
            del self._times[:length], self._hashes[:length], self._newest[0]
        self._times += times
        self._hashes += hashes
        self._lengths.append(len(times))
        self._newest.append(max(times))

    def reaching(self, time_ms: int) -> Iterator[tuple[array[int], array[int]]]:
        """Yield the timestamps and hashes of each message that has a reading at this time or later."""
        for newest_ms, (start, end) in zip(self._newest, pairwise(accumulate(self._lengths, initial=0)), strict=True):
            if newest_ms >= time_ms:
                yield self._times[start:end], self._hashes[start:end]


class _Topic:
    """The last readings of one topic, in a compact form. They are compared only with readings that aren't newer."""

    def __init__(self) -> None:
        self.newest_ms = -1
        self.messages = _Messages()
        self.blocks: deque[tuple[int, bytes]] = deque(maxlen=_BLOCKS)  # the first offset of its span, payload
        self.span = range(0)  # the offsets of the last blocks; those of one span are consecutive

    def in_blocks(self, times: Sequence[int], own_span: int | None = None) -> _ByTime:
        """Return the contents that the blocks have at these times."""
        wanted, period = set(times), Period(min(times), max(times) + 1)
        runs = (Run.in_block(payload, period) for span, payload in self.blocks if span != own_span)
        overlapping = (run for run in runs if run is not None and not wanted.isdisjoint(run.times))
        readings = (one for run in overlapping for one in zip(run.times, run.contents(), strict=True))
        return _by_time((time_ms, _comparable(content)) for time_ms, content in readings if time_ms in wanted)


class Repeats:
    """Finds the repeats in one log. Pass it blocks, and then messages, in the order in which they were stored."""

    def __init__(self, description: Description) -> None:
        self._description = description
        self.topics: defaultdict[bytes, _Topic] = defaultdict(_Topic)

    @classmethod
    def of(cls, description: Description) -> Repeats | None:
        """Return None for a log that has no dated lists."""
        borrowed = (one.description for one in description.successors) if description.borrows_time_keys else ()
        are_dated = (one.time_field not in (None, COMMIT_TIME) for one in (description, *borrowed) if one.readings)
        return cls(description) if any(are_dated) else None

    def new_in_block(self, offset: int, topic: bytes, payload: bytes, run: Run) -> Run | None:
        """Return a block's `run` without its repeats, or None if nothing is left."""
        known, head = self.topics[topic], head_of(payload)
        known.span = range(known.span.start if offset == known.span.stop else offset, offset + 1)
        earlier = known.in_blocks(run.times, known.span.start) if head.first_ms < known.newest_ms else None
        known.newest_ms = max(known.newest_ms, head.last_ms)
        known.blocks.append((known.span.start, payload))
        if not earlier or not variants.of_topic(self._description, topic).readings:
            return run
        repeated = _repeated(run.times, list(map(_comparable, run.contents())), earlier)
        rows = [row for row in range(len(run.times)) if row not in repeated or run.is_undated(row)]
        return run.select(rows) if rows else None

    def new_rows(self, readings: Columns, times: Sequence[int], rows: Sequence[int]) -> list[int]:
        """Return those of `rows` that are no repeats. `readings` is a part that `split` has yielded."""
        new = set(rows)
        all_hashes = list(map(hash, readings.payloads))
        for _, of_message in groupby(range(len(times)) if rows else (), readings.offsets.__getitem__):
            if new.isdisjoint(own := list(of_message)):
                continue
            known = self.topics[readings.topics[own[0]]]
            own_times, hashes = array("q", map(times.__getitem__, own)), array("q", map(all_hashes.__getitem__, own))
            if min(own_times) <= known.newest_ms:
                new.difference_update(map(own.__getitem__, self._repeats_in(readings.select(own), own_times, hashes)))
            known.newest_ms = max(known.newest_ms, *own_times)
            known.messages.append(own_times, hashes)
        return sorted(new)

    def _repeats_in(self, message: Columns, times: Sequence[int], hashes: Sequence[int]) -> list[int]:
        topic = message.topics[0]
        # `split` gives a subclass of bytes to a payload that is no item of the configured list.
        if type(message.payloads[0]) is not bytes or not variants.of_topic(self._description, topic).readings:
            return []
        known = self.topics[topic]
        overlapping = list(known.messages.reaching(min(times)))
        in_messages: _ByTime = {}
        for earlier_times, earlier_hashes in overlapping:
            in_messages |= _by_time(zip(earlier_times, earlier_hashes, strict=True))
        repeated = _repeated(times, hashes, in_messages)
        others = [time_ms for time_ms in times if time_ms not in in_messages]
        if others and (in_blocks := known.in_blocks(others)):
            repeated |= _repeated(times, list(map(_comparable, contents_of(message))), in_blocks)
        arrival_ms = arrival_times(message)[0]  # the time of a reading without a timestamp
        old = [row for row, time_ms in enumerate(times) if time_ms <= known.newest_ms and time_ms != arrival_ms]
        old_hashes = array("q", map(hashes.__getitem__, old))
        is_evident = len({times[row] for row in old}) > 1 or any(old_hashes == whole for _, whole in overlapping)
        return old if is_evident and repeated.issuperset(old) else []


def _by_time(pairs: Iterable[tuple[int, Any]]) -> _ByTime:
    found: _ByTime = {}
    for time_ms, item in pairs:
        found.setdefault(time_ms, []).append(item)
    return found


def _repeated(times: Sequence[int], contents: Sequence[Hashable], earlier: _ByTime) -> set[int]:
    """Return the rows that begin their timestamp with the contents with which it ends in `earlier`."""
    repeated: set[int] = set()
    for time_ms, rows in _by_time(zip(times, range(len(times)), strict=True)).items():
        last = earlier.get(time_ms, [])[-len(rows) :]
        if last == [contents[row] for row in rows[: len(last)]]:
            repeated.update(rows[: len(last)])
    return repeated


def _comparable(content: Any, depth_left: int = 100) -> Hashable:
    """Return a form of a payload that survives a block: without the order of keys, and with 21 equal to 21.0."""
    if isinstance(content, dict | list):
        items = content.items() if isinstance(content, dict) else enumerate(content)
        return frozenset((key, _comparable(value, depth_left - 1)) for key, value in items if depth_left)
    return content if content == content else "NaN"  # noqa: PLR0124  NaN differs from itself
