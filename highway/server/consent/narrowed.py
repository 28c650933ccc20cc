"""What an edit does to the backlog of a bridge or sink that it leaves with fewer topics.

The removed topics are never sent without consent either, because the target may be one that must not get them. So after
a start, or a takeover in a cluster, the other topics go on, and the skipped messages are noted. An edit that brings
their topics back sends exactly those messages, as `retry` sends dead letters.
"""

import logging
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from highway.broker import Broker
from highway.config import Settings
from highway.config.forwarders.bridges import BridgeSection
from highway.config.forwarders.sinks import SinkSection
from highway.config.last_run import forwarders_of
from highway.errors import StorageError
from highway.forwarding.filter_periods import Selector
from highway.forwarding.positions import Positions
from highway.forwarding.renames import stored_memory, stored_positions, stored_selectors
from highway.foundations.log_lines import counted
from highway.foundations.record_fields import OFFSET, TOPIC
from highway.server.bridges import Bridges

from .advice import Answer, Loss
from .forwarded_topics import left_out_by, sections_of, sent_by
from .forwarders import Edit
from .keeping_up import reads_promptly, sends_last_round
from .left_backlogs import left_backlogs
from .skipped_messages import Skipped, selecting, store_skips, stored_skips

logger = logging.getLogger("highway.server")

_Section = BridgeSection | SinkSection
_REASON = "an edit had removed its topic"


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
        self._given_up: Collection[str] = ()  # the names for which the last edit had consent
        self._unreported: Collection[str] = ()  # those for which it needed none
        bridges.before_start = self._before_start

    # Before a reload.

    async def review(self, settings: Settings) -> Narrowing:
        """Raises StorageError if a backlog can't be read."""
        sections, narrowing = sections_of(settings), Narrowing([], [])
        for name, forwarder in list(self._bridges.by_name.items()):
            if name not in sections or not left_out_by(sections[name], forwarder.positions.selectors):
                continue
            if sends_last_round(forwarder):  # `_before_start` finds what that round has left
                continue
            await forwarder.positions.look_for_logs()
            unread = await self._unread(forwarder.positions, sections[name]).narrowed_down(self._broker.logs.feeds)
            if not unread.offsets or await reads_promptly(forwarder):
                narrowing.harmless.append(name)
                continue
            count = counted(sum(len(one) for ranges in unread.offsets.values() for one in ranges), "unsent message")
            text = (
                f"it would no longer send all of {_filters(unread.removed)}, and skip up to {count} there; "
                "to keep them, reload once it has sent them"
            )
            narrowing.losses.append(Loss(f"{forwarder.kind}s.{name}", text))
        return narrowing

    def _unread(self, positions: Positions, section: _Section) -> Skipped:
        """Return the messages that a section would skip, apart from those that the target has refused."""
        removed, offsets = left_out_by(section, positions.selectors), {}
        for feed in positions.logs.keys() & self._broker.logs.holding(one.topic_filter for one in removed):
            readers, end = positions.logs[feed].ranges, feed.log.log_end_offset
            offsets[feed.log.name] = [range(reader.position, min(reader.end, end)) for reader in readers]
        return Skipped("sink" if isinstance(section, SinkSection) else "bridge", removed, sent_by(section), offsets)

    # Applying an edit.

    def prepare(self, edit: Edit, answer: Answer, harmless: Collection[str] = ()) -> None:
        """Take the operator's answer. Call this before `RemovedForwarders.prepare`."""
        # A name that comes back for other topics has no backlog, unless one was left or is handed over.
        continuing = {*left_backlogs(self._core), *dict(answer.renames).values()}
        reused = () if self._core.storage.is_shared else set(edit.added) - continuing
        self._unreported = {*harmless, *reused}
        self._given_up = forwarders_of(edit.settings) if answer.allows_trim else ()
        for old, new in answer.renames:
            if old in (skips := stored_skips(self._core)):
                store_skips(self._core, {new: [*skips.get(new, ()), *skips[old]], old: []})
        if answer.allows_trim:
            self._give_up(sections_of(edit.settings))

    def _give_up(self, sections: Mapping[str, _Section]) -> None:
        """Forget the skipped messages, except those whose topics this edit brings back."""
        for name, skips in stored_skips(self._core).items():
            back = [one for one in skips if name in sections and not left_out_by(sections[name], one.removed)]
            store_skips(self._core, {name: back})

    async def _before_start(self, name: str, section: _Section) -> None:
        """Compare a section with the stored filters of its name, which its start replaces."""
        before = stored_selectors(self._core, name)
        skips = stored_skips(self._core).get(name, [])
        is_narrowed = name not in self._given_up and bool(left_out_by(section, before))
        is_widened = any(not set(sent_by(section)) <= set(one.kept) for one in skips)
        if not (is_narrowed or is_widened) or stored_memory(self._core, name) is None:
            return
        former = [selector for one in skips for selector in one.removed]
        try:
            async with stored_positions(self._broker, name, former) as positions:
                new = await self._newly_skipped(name, positions, section) if is_narrowed else []
                store_skips(self._core, {name: [*skips, *new]})
                remaining = [await self._send_again(one, positions, section) for one in skips]
                store_skips(self._core, {name: [one for one in (*remaining, *new) if one.offsets]})
        except StorageError as error:  # the notes stay, and the next start tries again
            logger.warning("the unsent messages of %s can't be compared with its topics: %s", name, error)

    async def _newly_skipped(self, name: str, positions: Positions, section: _Section) -> list[Skipped]:
        """Return the unread and the refused messages of the removed topics.

        The refused ones aren't reported: removing their topic is how an operator ends their retries.
        """
        unread = self._unread(positions, section)._replace(is_reported=name not in self._unreported)
        refused = {
            feed.log.name: [range(first, track.ranges[0].position)]
            for feed, track in positions.logs.items()
            if (first := track.refusals.waiting.first_from(0)) is not None
        }
        found = [unread, unread._replace(offsets=refused, is_reported=False)]
        with suppress(StorageError):  # a backlog that can't be read is kept
            found = [await one.narrowed_down(self._broker.logs.feeds) for one in found]
        return [one for one in found if one.offsets]

    async def _send_again(self, skipped: Skipped, positions: Positions, section: _Section) -> Skipped:
        """Queue the skipped messages whose topics are back, and return the others. Raises StorageError."""
        is_back = selecting(sent_by(section))
        tracks = {feed: track for feed, track in positions.logs.items() if feed.log.name in skipped.offsets}
        for feed, track in tracks.items():
            for offsets in skipped.offsets[feed.log.name]:
                async for record in skipped.records_in(feed, offsets):
                    offset = record[OFFSET]
                    is_known = track.is_pending(offset) or offset in track.refusals.dead_letters
                    if is_back(record[TOPIC]) and not is_known:
                        track.refusals.waiting.add(offset, _REASON)
        await positions.store_durably(tracks)
        kept = list(dict.fromkeys([*skipped.kept, *sent_by(section)]))
        return await skipped._replace(kept=kept).narrowed_down(self._broker.logs.feeds)

    # Afterwards.

    def waiting(self, settings: Settings, renames: Mapping[str, str]) -> list[Loss]:
        """Return the skipped messages that wait for the operator, once `settings` and `renames` are in force."""
        sections, losses = sections_of(settings), []
        for name, skips in stored_skips(self._core).items():
            removed = [selector for one in skips if one.is_reported for selector in one.removed]
            section = sections.get(renames.get(name, name))
            if lacking := removed if section is None else left_out_by(section, removed):
                kind = skips[0].kind
                text = (
                    f"{kind} {name} no longer sends all of {_filters(lacking)}, and skips unsent messages there; "
                    "to send them, take that edit back and reload"
                )
                losses.append(Loss(f"{kind}s.{name}", text))
        return losses


def _filters(selectors: Iterable[Selector]) -> str:
    return ", ".join(dict.fromkeys(one.topic_filter.decode() for one in selectors))
