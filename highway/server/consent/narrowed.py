"""What an edit does to the backlog of a bridge or sink that it leaves with fewer topics.

The removed topics are never sent without consent either, because the target may be one that must not get them. So after
a start, or a takeover in a cluster, the other topics go on, and a note says where the skipped messages begin. An edit
that brings the topics back returns there.

    6/n NUL <name>    JSON: `_Skipped`
"""

import json
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from highway.broker import Broker
from highway.broker.logs.feed import Feed, messages_between
from highway.config import Settings
from highway.config.forwarders.bridges import BridgeSection
from highway.config.forwarders.sinks import SinkSection
from highway.config.last_run import forwarders_of
from highway.errors import HighwayError, StorageError
from highway.forwarding.filter_periods import Selector
from highway.forwarding.forwarder import Forwarder
from highway.forwarding.positions import Positions
from highway.forwarding.renames import stored_positions, stored_selectors
from highway.foundations.log_lines import counted
from highway.foundations.stored_keys import FORMER_READER
from highway.server.bridges import Bridges

from .advice import Answer, Loss
from .forwarded_topics import left_out_by
from .keeping_up import reads_promptly, sends_last_round

logger = logging.getLogger("highway.server")

_PREFIX = FORMER_READER + b"n\0"


class _Skipped(NamedTuple):
    """The unsent messages that a bridge or sink passes, because it no longer has their topics."""

    kind: str  # "bridge" or "sink"
    selectors: list[Selector]
    offsets: dict[str, int]  # the first unsent message, by log

    @classmethod
    def load(cls, value: bytes) -> "_Skipped":
        kind, selectors, offsets = json.loads(value)
        return cls(
            kind, [Selector(first.encode(), tuple(map(str.encode, rest))) for first, *rest in selectors], offsets
        )

    def as_stored(self) -> bytes:
        selectors = [[one.decode() for one in (first, *rest)] for first, rest in self.selectors]
        return json.dumps([self.kind, selectors, self.offsets]).encode()

    def joined(self, other: "_Skipped") -> "_Skipped":
        offsets = {log: min(offset, self.offsets.get(log, offset)) for log, offset in other.offsets.items()}
        return _Skipped(other.kind, list(dict.fromkeys(self.selectors + other.selectors)), self.offsets | offsets)


class Narrowing(NamedTuple):
    """What a reload does to the bridges and sinks that run here, and get fewer topics."""

    losses: list[Loss]
    harmless: list[str]  # the names of those without a backlog


class NarrowedForwarders:
    """Finds the unsent messages on removed topics, and keeps track of them until they are sent or given up."""

    def __init__(self, broker: Broker, bridges: Bridges) -> None:
        self._broker = broker
        self._core = broker.core
        self._bridges = bridges
        self._may_skip: Collection[str] = ()  # the names that the last edit has cleared
        bridges.before_start = self._note_skipped
        bridges.after_start = self._send_skipped

    # Before a reload.

    async def review(self, settings: Settings) -> Narrowing:
        """Raises StorageError if a backlog can't be counted."""
        sections, narrowing = _sections_of(settings), Narrowing([], [])
        for name, forwarder in list(self._bridges.by_name.items()):
            removed = left_out_by(sections[name], forwarder.positions.selectors) if name in sections else []
            if not removed or sends_last_round(forwarder):  # `_note_skipped` finds what that round has left
                continue
            backlogs = await self._backlogs(forwarder.positions, removed)
            if not backlogs or await reads_promptly(forwarder):
                narrowing.harmless.append(name)
                continue
            count = counted(sum(backlogs.values()), "unsent message")
            text = (
                f"it would no longer send all of {_filters(removed)}, and skip up to {count} there; "
                "to keep them, reload once it has sent them"
            )
            narrowing.losses.append(Loss(f"{forwarder.kind}s.{name}", text))
        return narrowing

    async def _backlogs(self, positions: Positions, selectors: Sequence[Selector]) -> dict[Feed, int]:
        """Return an upper bound for the unsent messages of some topics, by log.

        Those that the target has refused don't count: removing their topic is how an operator ends their retries.
        """
        await positions.look_for_logs()
        feeds = positions.logs.keys() & self._broker.logs.holding(one.topic_filter for one in selectors)
        unread = {feed: sum(reader.lag for reader in positions.logs[feed].ranges) for feed in feeds}
        delayed = {feed: messages_between(feed.log, feed.visible_end, feed.log.log_end_offset) for feed in feeds}
        return {feed: count for feed in feeds if (count := unread[feed] + delayed[feed])}

    # Applying an edit.

    def prepare(self, settings: Settings, answer: Answer, harmless: Collection[str] = ()) -> None:
        """Take the operator's answer. Call this before the bridges and sinks of the edit start."""
        self._may_skip = forwarders_of(settings) if answer.allows_trim else harmless
        for old, new in answer.renames:
            if (skipped := self._notes().get(old)) is not None:
                self._add_note(new, skipped)
                self._remove_notes([old])
        if answer.allows_trim:
            self._remove_notes(self._still_skipped(settings, {}))

    async def _note_skipped(self, name: str, section: BridgeSection | SinkSection) -> None:
        """Store what a bridge or sink is about to skip. Once it has started, its stored filters no longer show that."""
        removed = left_out_by(section, stored_selectors(self._core, name))
        if not removed or name in self._may_skip:
            return
        try:
            async with stored_positions(self._broker, name) as positions:
                backlogs = await self._backlogs(positions, removed)
                offsets = {feed.log.name: positions.logs[feed].first_unsent for feed in backlogs}
        except StorageError:  # a backlog that can't be counted is kept
            offsets = {feed.log.name: 0 for feed in self._broker.logs.holding(one.topic_filter for one in removed)}
        if offsets:
            self._add_note(name, _Skipped("sink" if isinstance(section, SinkSection) else "bridge", removed, offsets))

    async def _send_skipped(self, forwarder: Forwarder) -> None:
        """Let a bridge or sink that has its topics back return to the first message that it has skipped."""
        skipped = self._notes().get(forwarder.name)
        if skipped is None or left_out_by(forwarder.section, skipped.selectors):
            return
        try:
            await forwarder.positions.look_for_logs()
            tracks = {feed: one for feed, one in forwarder.positions.logs.items() if feed.log.name in skipped.offsets}
            offsets = {feed: min(skipped.offsets[feed.log.name], one.first_unsent) for feed, one in tracks.items()}
            await forwarder.seek(offsets, skips=False)
        except HighwayError as error:  # the note stays, and the next start tries again
            logger.warning("%s can't return to its skipped messages yet: %s", forwarder.title, error)
        else:
            self._remove_notes([forwarder.name])

    # Afterwards.

    def waiting(self, settings: Settings, renames: Mapping[str, str]) -> list[Loss]:
        """Return the skipped messages that wait for the operator, once `settings` and `renames` are in force."""
        losses = []
        for name, (kind, selectors, _) in self._still_skipped(settings, renames).items():
            text = (
                f"{kind} {name} no longer sends all of {_filters(selectors)}, and may have skipped unsent messages there; "
                "if you take that edit back and reload, it sends them, and its later messages again"
            )
            losses.append(Loss(f"{kind}s.{name}", text))
        return losses

    def _still_skipped(self, settings: Settings, renames: Mapping[str, str]) -> dict[str, _Skipped]:
        sections = _sections_of(settings)
        return {
            name: skipped
            for name, skipped in self._notes().items()
            if (section := sections.get(renames.get(name, name))) is None or left_out_by(section, skipped.selectors)
        }

    # The stored notes.

    def _notes(self) -> dict[str, _Skipped]:
        stored = sorted(self._core.storage.meta.items(_PREFIX))
        return {key.removeprefix(_PREFIX).decode(): _Skipped.load(value) for key, value in stored}

    def _add_note(self, name: str, skipped: _Skipped) -> None:
        joined = self._notes().get(name, skipped).joined(skipped)
        self._core.store([(_PREFIX + name.encode(), joined.as_stored())])

    def _remove_notes(self, names: Iterable[str]) -> None:
        self._core.store([(_PREFIX + name.encode(), None) for name in names])


def _sections_of(settings: Settings) -> dict[str, BridgeSection | SinkSection]:
    return {**settings.file.bridges, **settings.file.sinks}


def _filters(selectors: Iterable[Selector]) -> str:
    return ", ".join(dict.fromkeys(one.topic_filter.decode() for one in selectors))
