"""Layouts: which topics went to which logs since when, and so where a subscription begins in a log that it reads later.

Each change of the topic entries begins a layout, and so does a `per_topic` entry that has to pass a topic on. A layout
has the end of each log at that moment. No earlier message there is on a topic that only this layout leads to the log.
So a reload touches no offline session, and deleted messages of other topics are not reported as their loss. It also has
where the logs of the layout before it ended, so that a topic doesn't wait for what a log has stored after it has left.
In a cluster the two differ, because the nodes change one after the other.

The logs of single topics are not listed: each has only its own topic, from its origin on.

    e/layouts    JSON: [[commit time, [[filter, log, kind], ...], {log: end}, {log of the layout before: end}], ...]
"""

import enum
import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain
from typing import NamedTuple

from highway.broker.access.authorisation import BRIDGE_STATES, RESERVED, is_all_reserved
from highway.broker.core import Puts
from highway.broker.topic_tables import MAX_NAME_BYTES, TopicMap
from highway.mqtt.topics import has_wildcard, levels_cover, split_levels
from highway.storage import KeyValues

from .feed import Former
from .filter_cache import Shapes

KEY = b"e/layouts"
# With more, the oldest ones become one, in which all logs are read from their start. That costs a session which has
# slept through all of them only time, and perhaps a needless notice.
MAX_LAYOUTS = 32
MAX_STEPS = 10_000  # in all of them, because they are stored as one value; two are kept in any case


class Kind(enum.IntEnum):
    """Where the topics of a step go."""

    LOG = 0  # to its log
    TOPIC_LOGS = 1  # to their own logs
    FULL = 2  # to their own logs, or to the next steps
    EARLIER = 3  # to the next steps; its log may have older messages of them


class Step(NamedTuple):
    """A topic entry, as far as it decides about the log of a topic."""

    topic_filter: bytes
    log: str
    kind: Kind


@dataclass(frozen=True)
class Layout:
    """The steps that were in force from a commit time on, and the end of each log at that time."""

    since_ms: int
    steps: tuple[Step, ...]
    ends: Mapping[str, int]  # a log that is missing counts from offset 0
    left_at: Mapping[str, int] = field(default_factory=dict)  # the highest ends of the logs of the layout before

    @cached_property
    def _numbers(self) -> TopicMap[list[int]]:
        """The indexes of the steps with each filter."""
        numbers: TopicMap[list[int]] = TopicMap()
        for number, step in enumerate(self.steps):
            numbers.set(step.topic_filter, [*numbers.get(step.topic_filter, ()), number])
        return numbers

    def logs_of(self, topic_filter: bytes) -> dict[str, bool]:
        """Return the logs to which the topics of a filter went, each with whether that needed a topic without a log."""
        found: dict[str, bool] = {}
        levels, is_passed_on = split_levels(topic_filter), False
        may_have_own_log = not has_wildcard(topic_filter) and len(topic_filter) <= MAX_NAME_BYTES
        for number in sorted(chain.from_iterable(self._numbers.match(topic_filter))):
            step = self.steps[number]
            if step.kind in (Kind.LOG, Kind.EARLIER):
                found.setdefault(step.log, is_passed_on)
            is_passed_on |= step.kind is Kind.FULL and may_have_own_log
            takes_all = step.kind is Kind.LOG or (step.kind is Kind.TOPIC_LOGS and may_have_own_log)
            if takes_all and levels_cover(split_levels(step.topic_filter), levels):
                break
        return found

    @property
    def entries(self) -> tuple[Step, ...]:
        return tuple(step for step in self.steps if step.kind is not Kind.EARLIER)


_Uses = list[tuple[Layout, list[tuple[str, int, bool]]]]


class Layouts:
    """The layouts of a broker, the oldest first. The methods that add one return the changes to store."""

    def __init__(self, meta: KeyValues) -> None:
        self._layouts = [
            Layout(since_ms, tuple(Step(name.encode(), log, Kind(kind)) for name, log, kind in steps), *ends)
            for since_ms, steps, *ends in json.loads(meta.get(KEY) or b"[]")
        ]
        self._forget_results()

    @property
    def current(self) -> Layout | None:
        return self._layouts[-1] if self._layouts else None

    @property
    def passes_on(self) -> bool:
        """Return whether any layout has an entry that is full."""
        return any(step.kind is Kind.FULL for layout in self._layouts for step in layout.steps)

    def starts(self, topic_filter: bytes, begun_ms: int, own_origin: Callable[[bytes], int]) -> dict[str, int]:
        """Return the logs that the topics of a filter have used since a time, each with the offset of the first use.

        `own_origin` returns the offset from which a topic has had a log of its own. The offsets of a topic always
        increase, so a full entry has not passed it on to a higher one.
        """
        found: dict[str, int] = {}
        for layout, uses in self._uses(topic_filter):
            found |= {log: at for log, at, is_passed_on in uses if not is_passed_on or at < own_origin(topic_filter)}
            if layout.since_ms < begun_ms:
                break
        return found

    def end_in(self, former: Former, topic_name: bytes) -> int:
        """Return an offset from which on a former log has no older message of a topic."""
        log, end = former.feed.log.name, former.end
        for layout, uses in self._uses(topic_name):
            if any(name == log and start < end for name, start, _ in uses):
                return end
            end = min(former.end, layout.left_at.get(log, former.end))
        return 0

    def went_to(self, log: str, topic_name: bytes, commit_ms: int) -> bool:
        """Return whether a message on a topic with this commit time is certainly in a log."""
        for layout, uses in self._uses(topic_name):
            if layout.since_ms <= commit_ms and [(name, is_passed_on) for name, _, is_passed_on in uses] != [
                (log, False)
            ]:
                return False
            if layout.since_ms < commit_ms or layout is self._layouts[0]:
                return layout.since_ms <= commit_ms
        return False

    def had_used(self, log: str, topic_name: bytes, commit_ms: int) -> bool:
        """Return whether a topic may have gone to a log by some commit time."""
        return any(
            name == log
            for layout, uses in self._uses(topic_name)
            if layout.since_ms <= commit_ms or layout is self._layouts[0]
            for name, _, _ in uses
        )

    def _uses(self, topic_filter: bytes) -> _Uses:
        is_short = len(topic_filter) <= MAX_NAME_BYTES
        return self._shapes.result_for(topic_filter) if is_short else self._search(topic_filter)

    def _search(self, topic_filter: bytes) -> _Uses:
        """Return each layout with its `logs_of` a filter and their ends, the newest first."""
        if is_all_reserved(topic_filter):
            return []
        return [
            (one, [(log, one.ends.get(log, 0), is_passed) for log, is_passed in one.logs_of(topic_filter).items()])
            for one in reversed(self._layouts)
        ]

    def add(self, layout: Layout, formers: Iterable[Former]) -> Puts:
        """Begin a layout. `formers` are all former logs."""
        layouts = self._layouts
        layouts.append(layout)
        while len(layouts) > 2 and (len(layouts) > MAX_LAYOUTS or sum(len(one.steps) for one in layouts) > MAX_STEPS):
            layouts[:2] = [_merged(layouts[0], layouts[1], formers)]
        self._forget_results()
        rows = [
            (one.since_ms, [(name.decode(), log, kind) for name, log, kind in one.steps], one.ends, one.left_at)
            for one in layouts
        ]
        return [(KEY, json.dumps(rows).encode())]

    def _forget_results(self) -> None:
        known = {step.topic_filter for step in chain.from_iterable(layout.steps for layout in self._layouts)}
        self._shapes = Shapes([*RESERVED, BRIDGE_STATES, *known], self._search)


def _merged(older: Layout, newer: Layout, formers: Iterable[Former]) -> Layout:
    """Return one layout for the two oldest ones. Of the older one, only messages that are still there count."""
    used = {step.log for step in older.steps if step.kind in (Kind.LOG, Kind.EARLIER)}
    earlier = [
        (topic_filter, feed.log.name)
        for feed, topic_filter, _ in formers
        if feed.log.name in used and feed.log.name in older.logs_of(topic_filter)
    ]
    return without_history(0, newer.entries, earlier)


def without_history(since_ms: int, steps: Iterable[Step], earlier: Iterable[tuple[bytes, str]]) -> Layout:
    """Return a layout that also stands for unknown ones, which led the filters in `earlier` to their logs there."""
    first = [Step(topic_filter, log, Kind.EARLIER) for topic_filter, log in sorted(set(earlier))]
    return Layout(since_ms, (*first, *steps), {})
