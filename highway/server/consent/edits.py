"""No edit deletes stored messages or skips a backlog unless the operator says so.

A reload asks `review` what its edit would destroy, and is refused without consent. A start can't refuse, because nobody
may be there. It keeps the former limits and positions, and `waiting` reports them until a reload brings the answer. What
waits never blocks another reload.

Owner: the event loop. Reloads run one after the other.
"""

import asyncio
import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from highway.broker import Broker
from highway.broker.history_logs import history_log_of
from highway.broker.mailboxes.mailboxes import mailboxes_of
from highway.config import Settings
from highway.config.changes.history_changes import HistoryRules
from highway.config.changes.plan import Change, Plan, in_force, make_plan, weaker_logs
from highway.config.last_run import Kept, LastRun, forwarders_of
from highway.config.topics.history import higher_limit
from highway.errors import ReloadRefusedError
from highway.forwarding.renames import stored_selectors
from highway.server.bridges import Bridges
from highway.server.cluster.shared_topics import SharedTopics
from highway.server.group_lookups import GroupLookups
from highway.server.history_check import logs_with_messages, stored_warnings
from highway.server.history_holds import Decision, HistoryHolds
from highway.storage import LogSettings, Storage

from .advice import Answer, Loss, advice, some_keys
from .commands import endangered_mailboxes, held_mailbox, lost_mailboxes
from .forwarded_topics import left_out_by, sections_of
from .forwarders import Edit, RemovedForwarders
from .groups import RemovedGroups
from .held_limits import HeldLimits
from .keeping_up import sends_last_round
from .narrowed import NarrowedForwarders
from .new_sinks import missed_histories
from .stored_messages import key_of_log, lost_messages
from .unnamed_logs import unnamed_logs

logger = logging.getLogger("highway.server")

_MAX_WARNINGS = 20  # an edit of `defaults` can put thousands of entries on hold


class Review(NamedTuple):
    """What a reload would do, and what is needed to apply it."""

    before: Settings
    settings: Settings  # to put in force
    answer: Answer
    plan: Plan
    harm: str  # "lose", or "repeat" if that is all
    hint: str  # the commands that give the consent which the plan needs
    decisions: dict[str, Decision]  # which limits apply to each history
    held: HeldLimits  # the limits that stay on hold
    last_rounds: list[str]  # the bridges whose backlog is expected to leave as they close
    may_narrow: list[str]  # the bridges and sinks that get fewer topics, but have no backlog
    with_held_entries: Settings | None = None  # the file's settings, if a cluster's hold keeps its topic entries out

    def require_consent(self) -> None:
        """Raise ReloadRefusedError if the reload would lose something that the operator hasn't given up."""
        if self.plan.needs_consent and not self.answer.allows_trim:
            losses = "; ".join(map(str, self.plan.needs_consent))
            raise ReloadRefusedError(f"it would {self.harm} messages: {losses}", self.hint)


class Consent:
    """Decides which parts of an edit apply. For a reload, call `review`, `apply` and `settle`."""

    def __init__(
        self, broker: Broker, bridges: Bridges, holds: HistoryHolds, held: HeldLimits, topics: SharedTopics | None
    ) -> None:
        """`holds`, `held` and a cluster's `topics` have the limits that the start has put on hold."""
        self.holds = holds
        self.group_lookups = GroupLookups(broker.core.lookups)
        self._core = broker.core
        self._bridges = bridges
        self._held = held
        self._topics = topics
        self._forwarders = RemovedForwarders(broker, bridges)
        self._narrowed = NarrowedForwarders(broker, bridges)
        self._groups = RemovedGroups(broker, self.group_lookups)

    # A start.

    async def start(self, last: LastRun, settings: Settings, *, allows_trim: bool) -> None:
        """Keep what the start's edit would skip. Call this before clients connect, and before bridges and sinks run."""
        self.change_logs(last.logs, settings.logs)
        is_known = last.file is not None or last.forwarders
        before = last.forwarders if is_known else await self._forwarders.outdated_names(settings)
        edit, answer = Edit(before, last.targets, settings), Answer(allows_trim)
        self._narrowed.prepare(edit, answer)
        self._forwarders.prepare(edit, answer)
        await self._forwarders.settle(edit, answer, unproven=edit.removed)
        groups = {name.encode(): last.max_deliveries.get(name) for name in last.groups}
        self._groups.restore_ordering(last.ordered)
        await self._groups.settle_start(groups, settings.broker.named_groups, allows_trim=allows_trim)
        for warning in (*await missed_histories(self._core, edit, answer), *self.waiting(settings).values()):
            logger.warning(f"configuration: {warning}")  # noqa: G004  as an argument, a long command would be cut

    # A reload.

    async def review(self, before: Settings, new: Settings, answer: Answer, users: Collection[str]) -> Review:
        """Return what would change if `new` replaced `before`. `users` are the names of the stored users.

        Raises ReloadRefusedError for a rename that can't be made, and StorageError if a loss can't be counted.
        """
        storage = self._core.storage
        if len(dict(answer.renames)) < len(answer.renames):
            raise ReloadRefusedError("--rename names the same old name twice", "give each old name one new name")
        held = HeldLimits() if answer.allows_trim else self._held.still_in(new)
        new = held.applied_to(new)
        lower_total = _lower_total(before, new)
        changed = await asyncio.to_thread(_changed_logs, before, new, self.holds.held_logs())
        lowered = changed if answer.allows_trim else self.holds.needing_consent(changed)
        deleted = await lost_messages(storage, lowered, lower_total)
        decisions = await self.holds.decide(new.logs, allows_trim=answer.allows_trim)
        rules = await asyncio.to_thread(HistoryRules.of, before)
        of_stored = await stored_warnings(storage, rules, new, self._core.settings.descriptions)
        of_stored += await missed_histories(self._core, Edit.between(before, new), answer)
        groups = await self._groups.plan(before.broker.named_groups, new.broker.named_groups, answer)
        removed = await self._forwarders.losses(Edit.between(before, new), answer)
        narrowing = await self._narrowed.review(new)
        skipped = [*groups.losses, *removed, *narrowing.losses]
        stored = logs_with_messages(storage)
        commands = list(mailboxes_of(self._core).table.commands.values())

        def compare() -> tuple[Settings, Plan, list[Change]]:
            losses = [*_less_safe(before, new, stored), *lost_mailboxes(before.broker, new.broker, commands)]
            plan = make_plan(before, new, users, of_stored)
            return held.applied_to(in_force(before, new)), plan, losses

        settings, plan, endangered = await asyncio.to_thread(compare)
        lost = [*endangered, *deleted]
        # A history in `deleted` isn't put on hold, because the reload is refused without consent.
        trimmed = {change.deletes.log for change in deleted if change.deletes}
        staying = {log: decision for log, decision in decisions.items() if history_log_of(log) not in trimmed}
        waiting = self._waiting_after(new, answer, held, staying)
        changes = (*lost, *(loss.as_change() for loss in skipped), *plan.changes, *groups.changes)
        changes += tuple(self._answered(new, answer, decisions))
        warnings = (*plan.warnings, *groups.warnings, *_with_advice(waiting).values())
        others = [*waiting, *self._at_other_nodes(before, new, answer, skipped)]
        hint = advice([*(Loss(change.key, change.text) for change in lost), *skipped], others, answer.renames)
        harm = "repeat" if not lost and all(loss.only_repeats for loss in skipped) else "lose"
        last_rounds = [name for name, forwarder in self._bridges.by_name.items() if sends_last_round(forwarder)]
        plan = replace(plan, changes=changes, warnings=warnings)
        return Review(before, settings, answer, plan, harm, hint, decisions, held, last_rounds, narrowing.harmless)

    def _at_other_nodes(self, before: Settings, new: Settings, answer: Answer, known: Sequence[Loss]) -> Iterator[Loss]:
        """Yield the bridges and sinks that lose topics, but run elsewhere. The advice names them, because it accepts that."""
        sections, named = sections_of(new), {loss.key for loss in known}
        for name, kind in forwarders_of(before).items() if self._core.storage.is_shared else ():
            if name in self._bridges.by_name or name in dict(answer.renames) or f"{kind}s.{name}" in named:
                continue
            if name not in sections or left_out_by(sections[name], stored_selectors(self._core, name)):
                yield Loss(f"{kind}s.{name}", "it may have unsent messages at another node")

    async def review_reload(self, before: Settings, new: Settings, answer: Answer, users: Collection[str]) -> Review:
        """Like `review`, but leave topic entries that a cluster's start has put on hold there, if they alone need consent."""
        whole, topics = await self.review(before, new, answer, users), self._topics
        if answer.allows_trim or not whole.plan.needs_consent or topics is None or not topics.holds(new):
            return whole
        rest = await self.review(before, topics.with_cluster_entries(new), answer, users)
        if rest.plan.needs_consent:
            return whole
        of_hold = [text for loss, text in self.waiting(before).items() if loss.is_of_cluster]
        plan = replace(rest.plan, warnings=(*rest.plan.warnings, *of_hold))
        return rest._replace(plan=plan, with_held_entries=whole.settings)

    def _waiting_after(
        self, new: Settings, answer: Answer, held: HeldLimits, decisions: Mapping[str, Decision] | None
    ) -> list[Loss]:
        """Return what still waits for the operator once `new` is in force."""
        of_histories = self.holds.warnings(decisions).items()
        histories = [Loss(f"topics.{log}.history", text, history_of=log) for log, text in of_histories]
        if answer.allows_trim:
            return histories
        renamed = dict(answer.renames)
        backlogs = [*self._forwarders.waiting(new), *self._groups.waiting(new.broker.named_groups)]
        backlogs = [loss for loss in backlogs if loss.reader not in renamed]
        return [*held.losses(), *histories, *backlogs, *self._narrowed.waiting(new, renamed)]

    def _answered(self, new: Settings, answer: Answer, decisions: Mapping[str, Decision]) -> Iterator[Change]:
        """Yield a change for each effect of the answer that the files don't show."""
        for log in self.holds.accepted_by(decisions):
            yield Change(f"topics.{log}", f"the hold ends, and the lower limit applies ({self.holds.held_edit(log)})")
        renamed, kinds = dict(answer.renames), forwarders_of(new)
        for old, name in renamed.items():
            if name in kinds:
                yield Change(f"{kinds[name]}s.{name}", f"takes over the positions and dead letters of {old}")
        if answer.allows_trim:
            for key, held in self._held.still_in(new).by_key().items():
                yield Change(key, f"the hold ends, and the lower limit applies ({held.step})")
            for loss in self._forwarders.waiting(new):
                if loss.reader not in renamed:
                    yield Change(loss.key, "its unsent messages are given up; they stay in their logs")
            for loss in self._narrowed.waiting(new, renamed):
                yield Change(
                    loss.key, "the unsent messages of its removed topics are given up; they stay in their logs"
                )

    def apply(self, review: Review) -> None:
        """Put the limits of a reload in force, and store its renames. This can't fail."""
        self._held = review.held
        if review.with_held_entries is None:  # otherwise another node may just have got consent for lower limits
            self.holds.store(review.decisions)
        self.change_logs(LastRun.of(review.before).logs, review.settings.logs)
        if isinstance(storage := self._core.storage, Storage):
            storage.change_max_bytes(review.settings.storage.max_bytes)
        self._narrowed.prepare(_edit_of(review), review.answer, review.may_narrow)
        self._forwarders.prepare(_edit_of(review), review.answer)

    async def settle(self, review: Review) -> None:
        """End the names that a reload has removed, or keep their backlogs. Call this once the new names run."""
        await self._forwarders.settle(_edit_of(review), review.answer, unproven=review.last_rounds)
        before, after = (settings.broker.named_groups for settings in (review.before, review.settings))
        await self._groups.settle_reload(before, after, review.answer)

    def change_logs(self, former: Mapping[str, Kept], logs: Sequence[LogSettings]) -> None:
        """Put the settings of all logs in force. A log whose entry was removed keeps its `former` limits."""
        unnamed = unnamed_logs(self._core.storage, former, logs)
        self.holds.change_logs([*logs, *unnamed], former.keys() - {log.name for log in (*logs, *unnamed)})

    # For operators.

    def waiting(self, settings: Settings) -> dict[Loss, str]:
        """Return what waits for the operator, each with a warning that names the command."""
        waiting = self._waiting_after(settings, Answer(), self._held, None)
        if (topics := self._topics) is not None and topics.warning and topics.losing:
            keys = ", ".join(dict.fromkeys(map(key_of_log, topics.losing)))
            waiting.append(Loss(keys, topics.warning, is_of_cluster=True))
            if mailboxes_of(self._core).table.commands:
                waiting += map(held_mailbox, endangered_mailboxes(settings.broker, topics.of_file.broker))
        return _with_advice(waiting)

    def renamed_elsewhere(self, settings: Settings) -> dict[str, str]:
        """Return {old name: new name} for the bridges and sinks of this node's file that another node has renamed."""
        names = forwarders_of(settings)
        return {old: renamed.new for old, renamed in self._bridges.renames.by_old_name().items() if old in names}


def _edit_of(review: Review) -> Edit:
    return Edit.between(review.before, review.settings)


def _with_advice(waiting: Sequence[Loss]) -> dict[Loss, str]:
    shown, rest = waiting[:_MAX_WARNINGS], waiting[_MAX_WARNINGS:]
    texts = {loss: f"{loss.text}; {advice([loss], [one for one in waiting if one is not loss])}" for loss in shown}
    if rest:
        text = f"{len(rest)} more edits are on hold, of {some_keys(rest)}"
        texts[Loss("further keys", text)] = f"{text}; {advice(rest, shown)}"
    return texts


def _lower_total(before: Settings, new: Settings) -> int | None:
    total = new.storage.max_bytes
    return None if higher_limit(total, before.storage.max_bytes) == total else total


def _changed_logs(before: Settings, new: Settings, held: Collection[str]) -> list[LogSettings]:
    known = set(before.logs)
    return [log for log in new.logs if log not in known or log.name in held]


def _less_safe(before: Settings, new: Settings, stored: Collection[str]) -> Iterator[Change]:
    for name, log in weaker_logs(before, new).items() if stored else ():
        if name in stored:
            text = f"new messages of its topics go to the log {log.name}, which is {log.durability.name} and not SAFE"
            yield Change(f"topics.{name}", text, needs_consent=True)
