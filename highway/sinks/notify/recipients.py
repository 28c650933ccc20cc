"""Decide what one URL gets next, and when.

A notification has these sources:

- The messages that the sink has read. For each subject (topic and field), only the latest alarm state is sent.
- Alarm changes that were held back by a mute or by the rate limit for flapping, once the mute or limit has ended.
- The open alarms from the alarm `Board`: as a reminder, at the end of a mute, or together with an all-clear.

Each attempt builds the notification afresh, so after an outage the URL gets the current state instead of a backlog.

Owner: the event loop.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from heapq import nlargest
from operator import attrgetter

from highway.alarms.alarm import Alarm, Subject
from highway.alarms.board import Board
from highway.alarms.mutes import Mute, MutedSensors
from highway.alarms.scheduling import STEP_ALARMS
from highway.broker.core import Core
from highway.config.forwarders.sinks import NotifySection
from highway.foundations.turns import in_steps

from .pace import NotificationPace, Repeats
from .summaries import MAX_COUNTED, MAX_LISTED, NotificationSummary
from .unsent import Remembered, Reminded, Unsent, UnsentChange
from .urls import Url

_NEVER = float("inf")


@dataclass
class _Draft:
    """A notification to send, and the state changes to apply after its delivery."""

    commit_ms: int  # when the draft was begun
    muted: MutedSensors
    ended_mutes: list[Mute]
    is_reminder: bool
    summary: NotificationSummary = field(default_factory=NotificationSummary)
    sent: dict[Subject, UnsentChange] = field(default_factory=dict)
    # Changes to hold back; None discards a change.
    held: dict[Subject, UnsentChange | None] = field(default_factory=dict)
    review_at_ms: float = _NEVER  # monotonic time at which the first rate-limited change may be sent
    leaves_out_reminders: bool = False  # the notification omits an open alarm that needs reminders


class UrlRecipient:
    """One notification URL of a sink, with its pending messages and reminders."""

    def __init__(
        self, core: Core, board: Board, url: Url, notify: NotifySection, wants: Callable[[Alarm], bool]
    ) -> None:
        """`wants` returns whether the sink sends an alarm at all."""
        self.url = url
        self.unsent = Unsent()
        self._attempted: Unsent | None = None  # the messages being sent now; newer ones collect in `unsent`
        self._clock = core.clock
        self._time = core.time
        self._board = board
        self._wants = wants
        self._remind_ms = notify.remind
        self._pace = NotificationPace(*notify.pause)
        self._repeats = Repeats()
        now_ms = self._clock.now_ms()
        ended = [mute.until_ms for mute in board.mutes.all() if mute.until_ms <= now_ms]
        self._remembered = Remembered(core, url.sink_name, url.key, Reminded(core.time.now_ms(), ended))
        # Review the stored held-back changes at once. The rate limits in `Repeats` don't survive a restart, so these
        # changes are due unless their sensor is muted.
        self._review_at_ms = 0 if self._remembered.held else _NEVER

    @property
    def waiting(self) -> int:
        """The number of undelivered messages, including those being sent."""
        return self.unsent.count + (0 if self._attempted is None else self._attempted.count)

    def due_in_s(self, mutes: Sequence[Mute]) -> float:
        """Return the seconds until the next attempt is due. A new message or a change of `mutes` can alter this."""
        now = time.monotonic()
        now_ms = self._clock.now_ms()
        waits_ms = [self._review_at_ms - self._monotonic_ms(), self._reminder_in_ms()]
        waits_ms += [mute.until_ms - now_ms for mute in self._without_notified_end(mutes)]
        wait_s = min(waits_ms) / 1000
        if self.unsent.count:
            wait_s = min(wait_s, self._pace.due_at(self.unsent.first_at, self.unsent.last_at) - now)
        return max(wait_s, self.url.retry_at - now)

    def is_due(self, mutes: Sequence[Mute]) -> bool:
        return self.due_in_s(mutes) <= 0

    def _monotonic_ms(self) -> int:
        return int(self._clock.monotonic() * 1000)

    def _is_review_due(self) -> bool:
        return self._monotonic_ms() >= self._review_at_ms

    def _reminder_in_ms(self) -> float:
        if self._remind_ms is None:
            return _NEVER
        reminded_ms = self._remembered.reminded.time_ms
        if reminded_ms > self._time.now_ms():  # stored by another node or an earlier release, whose clock was ahead
            return 0
        return self._remind_ms - self._time.older_age_ms(reminded_ms)

    def _without_notified_end(self, mutes: Sequence[Mute]) -> list[Mute]:
        known = set(self._remembered.reminded.mutes_until_ms)
        return [mute for mute in mutes if mute.until_ms not in known]

    async def attempt(self) -> Unsent | None:
        """Try once to send everything that is due. Return the handled messages, or None if sending failed."""
        messages = self._attempted = self.unsent
        self.unsent = Unsent()
        try:
            draft = await self._draft(messages)
            if draft.summary and not await self.url.send(draft.summary.texts()):
                messages.take(self.unsent)
                self.unsent = messages
                return None
            await self._note_sent(draft)
            if messages.other_count or not draft.sent.keys().isdisjoint(messages.changes):
                # Start a pause only if new messages were sent. Sending just reminders or previously held-back changes
                # must not delay the next alarm.
                self._pace.note_sent(messages.first_at, time.monotonic())
            messages.release()
            return messages
        finally:
            self._attempted = None

    async def _draft(self, messages: Unsent) -> _Draft:
        now_ms, mutes = self._clock.now_ms(), self._board.mutes.all()
        muted = MutedSensors(mute for mute in mutes if mute.until_ms > now_ms)
        ended_mutes = [mute for mute in mutes if mute.until_ms <= now_ms]
        draft = _Draft(self._time.now_ms(), muted, ended_mutes, self._reminder_in_ms() <= 0)
        newly_ended = self._without_notified_end(ended_mutes)

        held = self._remembered.held
        if newly_ended or self._is_review_due():
            changes = dict(held)
        else:
            changes, draft.review_at_ms = {}, self._review_at_ms
        async for subject, change in in_steps(messages.changes.items()):
            gateways = self._board.gateways
            if not gateways.is_outdated(subject, change.order) and not gateways.stays_forgotten(change.last):
                changes[subject] = change.joined(held.get(subject))
        async for subject, change in in_steps(changes.items()):
            self._add_change(draft, subject, change)
        draft.summary.add_messages(messages.other_count, messages.other_lines)
        if draft.summary or draft.is_reminder or newly_ended:
            await self._add_open_alarms(draft, newly_ended)
        return draft

    def _add_change(self, draft: _Draft, subject: Subject, change: UnsentChange) -> None:
        latest, monotonic_ms = change.latest, self._monotonic_ms()
        if draft.muted.until_ms(change.last.sensor):
            # Hold back an open alarm until the mute ends, and discard an all-clear. The board lists open alarms too,
            # but may lag behind for alarms from gateways.
            draft.held[subject] = change if latest.open else None
        elif (until_ms := self._repeats.held_until_ms(subject, latest)) > monotonic_ms:
            draft.held[subject] = change
            draft.review_at_ms = min(draft.review_at_ms, until_ms)
        else:
            draft.sent[subject] = change
            for alarm in latest.open:
                draft.summary.add_begun(alarm, begins_hold=self._repeats.begins_hold(subject, latest, monotonic_ms))
            if not latest.open:
                draft.summary.add_ended(change.last, change.last_begun)

    async def _add_open_alarms(self, draft: _Draft, newly_ended: Sequence[Mute]) -> None:
        """Add to the draft the open alarms that need a reminder or whose mute has ended, and count the others."""
        summary, was_muted = draft.summary, MutedSensors(newly_ended)
        only_counts = not draft.is_reminder and not newly_ended
        unattended: list[Alarm] = []  # counted, and neither muted nor acknowledged
        counted = 0
        async with aclosing(self._board.open()) as alarms:
            async for alarm in alarms:
                if not self._wants(alarm) or _is_covered(alarm, draft.sent.get(alarm.subject)):
                    continue
                is_muted = draft.muted.until_ms(alarm.sensor) > 0
                needs_reminders = not is_muted and self._board.acknowledgements.time_of(alarm) is None
                is_unmuted = not is_muted and was_muted.until_ms(alarm.sensor) > 0
                if is_unmuted or (draft.is_reminder and needs_reminders):
                    summary.add_lasting(alarm)
                    continue
                counted += 1
                if needs_reminders:
                    unattended.append(alarm)
                if only_counts and counted > MAX_COUNTED + MAX_LISTED:  # counting them all would delay a new alarm
                    draft.leaves_out_reminders = True
                    break
        # An all-clear alone would suggest that all is well, so list open alarms with it. List at most MAX_LISTED, so
        # that they don't push the all-clear out of the notification.
        named = nlargest(MAX_LISTED if summary.has_all_clear else 0, unattended, key=attrgetter("urgent", "since_ms"))
        for alarm in named:
            summary.add_lasting(alarm)
        summary.others_open = min(counted - len(named), MAX_COUNTED + 1)
        draft.leaves_out_reminders |= len(named) < len(unattended)

    async def _note_sent(self, draft: _Draft) -> None:
        monotonic_ms, subjects = self._monotonic_ms(), [*draft.sent, *draft.held]
        self._repeats.forget_quiet(monotonic_ms)
        for start in range(0, len(subjects), STEP_ALARMS):
            step = subjects[start : start + STEP_ALARMS]
            self._remembered.hold({subject: draft.held.get(subject) for subject in step})
            for subject in filter(draft.sent.__contains__, step):
                self._repeats.note_sent(subject, draft.sent[subject].latest, monotonic_ms)
            await asyncio.sleep(0)
        self._review_at_ms = draft.review_at_ms
        # A notification that lists all alarms that need reminders restarts the reminder interval. So the first reminder
        # comes one `remind` interval after the alarm's own notification.
        is_like_reminder = draft.is_reminder or (bool(draft.summary) and not draft.leaves_out_reminders)
        time_ms = draft.commit_ms if is_like_reminder and self._remind_ms else self._remembered.reminded.time_ms
        reminded = Reminded(time_ms, [mute.until_ms for mute in draft.ended_mutes])
        self._remembered.note_reminded(reminded, has_sent=bool(draft.summary))


def _is_covered(alarm: Alarm, sent: UnsentChange | None) -> bool:
    """Return whether the change `sent`, which is in the same notification, supersedes an open alarm from the board."""
    return sent is not None and (sent.latest.main is not None or alarm.state == sent.last.state)
