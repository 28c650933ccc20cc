"""Find the topics that need a silence alarm or an all-clear, without looking at all topics.

A watched topic is evaluated when it joins the list of devices, and then:

    while it sends           at its deadline. Messages don't move the deadline, so publishers pay nothing for it
    while it is silent       when the time of its last message has changed
    while an alarm is due    at every check, until some node has stored that alarm

All topics are evaluated again after a reload, and after the clock of a cluster was set. Owner: the event loop.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable
from heapq import heappop, heappush
from itertools import islice
from typing import NamedTuple

from highway.broker.core import Core
from highway.broker.topic_tables import TopicCache
from highway.foundations.turns import in_steps

from .rules import SilenceRule
from .sender import AlarmSender, SilenceEvaluation

_SLOT_MS = 1000
_CLOCK_STEP_MS = 500  # a larger jump of the clock resets all deadlines; a smaller one delays no alarm noticeably


class Due(NamedTuple):
    """The topics that seem to need an alarm."""

    names: list[bytes]
    silent_since_ms: dict[str, int]  # by log, the oldest `Device.heard_ms` among the topics that just went silent


class _Silent(NamedTuple):
    """A silent topic, as it was last evaluated."""

    log: str
    last_ms: int


class _Deadlines:
    """The deadline of each topic, as a commit time rounded down to a slot of `_SLOT_MS`."""

    def __init__(self) -> None:
        self._slot_of: dict[bytes, dict[bytes, None]] = {}
        self._slots: dict[int, dict[bytes, None]] = {}  # the topics of each slot, by the slot's start time
        self._starts_ms: list[int] = []  # a heap

    @property
    def next_ms(self) -> int | None:
        return self._starts_ms[0] if self._starts_ms else None

    def add(self, name: bytes, time_ms: int) -> None:
        """Add a topic that has no deadline."""
        start_ms = time_ms - time_ms % _SLOT_MS
        if start_ms not in self._slots:
            self._slots[start_ms] = {}
            heappush(self._starts_ms, start_ms)
        slot = self._slot_of[name] = self._slots[start_ms]
        slot[name] = None

    def discard(self, name: bytes) -> None:
        if slot := self._slot_of.pop(name, None):
            del slot[name]

    def take_due(self, now_ms: int) -> list[bytes]:
        """Return the topics whose deadline has been reached. The caller must call `discard` for each."""
        names: list[bytes] = []
        while self._starts_ms and self._starts_ms[0] <= now_ms:
            names += self._slots.pop(heappop(self._starts_ms))
        return names


class Schedule:
    """Tracks which watched topics are silent, and when each of the others could become silent."""

    def __init__(self, core: Core, sender: AlarmSender) -> None:
        self.counts: Counter[str] = Counter()  # the number of silent topics, by the log of their topic entry
        self._clock = core.clock
        self._time = core.time
        self._devices = core.devices
        self._sender = sender
        self._silent: dict[bytes, _Silent] = {}
        self._deadlines = _Deadlines()
        # Topics to evaluate; kept here so that cancelling `update` loses none.
        self._unevaluated: dict[bytes, None] = {}
        self._updating = asyncio.Lock()
        self._rules: TopicCache[SilenceRule] | None = None
        self._clock_offset_ms = 0
        sender.alarms.follow_other_nodes(lambda name: self._add([name]))

    def named(self, count: int) -> list[tuple[bytes, int]]:
        """Return up to `count` silent topics, each with the time of its last message."""
        return [(name, silent.last_ms) for name, silent in islice(self._silent.items(), count)]

    @property
    def due_in_s(self) -> float:
        """The time until the next deadline; infinite without one."""
        next_ms = self._deadlines.next_ms
        return float("inf") if next_ms is None else (next_ms - self._time.now_ms()) / 1000

    async def update(self, rules: TopicCache[SilenceRule] | None) -> Due:
        """Evaluate the topics whose state may have changed, a few in each turn of the event loop."""
        async with self._updating:
            due = Due([], {})
            self._add(self._devices.take_joined_or_left())
            if rules is None:
                self._clear()
                return due
            await self._collect(rules)
            evaluation = self._sender.evaluation()
            async for name in in_steps(list(self._unevaluated)):
                self._evaluate(name, rules[name], evaluation, due)
                del self._unevaluated[name]
            self._unevaluated = dict(self._unevaluated)  # copy to free memory, because a dict never shrinks
            return due

    def _add(self, names: Iterable[bytes]) -> None:
        self._unevaluated |= dict.fromkeys(names)

    def _clear(self) -> None:
        self._rules = None
        self._deadlines = _Deadlines()
        self._unevaluated.clear()
        self._silent.clear()
        self.counts.clear()

    async def _collect(self, rules: TopicCache[SilenceRule]) -> None:
        topics = self._devices.topics
        now_ms = self._time.now_ms()
        clock_offset_ms = now_ms - round(self._clock.monotonic() * 1000)
        if rules is not self._rules or abs(clock_offset_ms - self._clock_offset_ms) > _CLOCK_STEP_MS:
            self._rules = rules
            self._clock_offset_ms = clock_offset_ms
            self._deadlines = _Deadlines()
            self._add(topics)
        self._add(self._deadlines.take_due(now_ms))
        async for name, silent in in_steps(self._silent.items()):
            device = topics.get(name)
            if device is None or device.last_ms != silent.last_ms:
                self._unevaluated[name] = None

    def _evaluate(self, name: bytes, rule: SilenceRule, evaluation: SilenceEvaluation, due: Due) -> None:
        self._deadlines.discard(name)
        if (before := self._silent.pop(name, None)) is not None:
            self.counts[before.log] -= 1
        device = self._devices.topics.get(name)
        limit_ms = rule.silent_after_ms
        if device is None or limit_ms is None:
            return

        now_ms = evaluation.now_ms
        change = evaluation.change_of(device, limit_ms)
        stays_open = change is None and self._sender.alarms.is_raised(name)
        if stays_open or now_ms - device.heard_ms > limit_ms:
            self._silent[name] = _Silent(rule.log, device.last_ms)
            self.counts[rule.log] += 1

        if change is not None:
            self._deadlines.add(name, now_ms)
            due.names.append(name)
            if change.is_open:
                due.silent_since_ms[rule.log] = min(device.heard_ms, due.silent_since_ms.get(rule.log, now_ms))
        elif not stays_open:
            self._deadlines.add(name, evaluation.deadline_ms(device, limit_ms))
