"""Warns of configuration changes that lose or alter stored readings. Used by `config diff`, reloads and startup.

At startup, the old settings are known only from the stored state, so both sides are reduced to `HistoryRules`. This
module only warns: `plan.py` decides what a reload refuses, and `server/history_holds.py` postpones deletions.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from highway.broker.history_logs import history_log_of
from highway.config.changes.topic_moves import Move, Route, moved_topics
from highway.config.settings import Settings
from highway.config.topics.history import HistoryLimits, history_limits
from highway.config.topics.topic_entries import Coverage
from highway.descriptions import UNDESCRIBED, Description
from highway.foundations.matching import DOLLAR_TOPICS


class HistoryRules(NamedTuple):
    """The settings that decide which readings each history keeps, and for how long.

    `limits` and `descriptions` are keyed by the name of the message log.
    """

    routes: Sequence[Route]
    limits: Mapping[str, HistoryLimits]  # contains only the logs whose topic entry has `history`
    descriptions: Mapping[str, Description]

    @classmethod
    def of(cls, settings: Settings) -> HistoryRules:
        """Return the rules of a configuration."""
        routes = routes_of(settings)
        descriptions = {route.log: settings.broker.description_of(route.log) for route in routes}
        return cls(routes, history_limits(settings.logs), descriptions)

    def description_of(self, log: str) -> Description:
        return self.descriptions.get(log, UNDESCRIBED)


@dataclass(frozen=True, slots=True)
class StoredHistories:
    """The facts about stored data that `history_warnings` needs."""

    logs: Collection[str]  # names of the non-empty message logs and history logs
    routes: Sequence[Sequence[Route]] = ()  # the routes of each earlier configuration, oldest first
    # The last payload description of each log, even if its topic entry was removed.
    descriptions: Mapping[str, Description] = field(default_factory=dict)


def routes_of(settings: Settings) -> list[Route]:
    """Return the routes of a configuration, including the built-in ones."""
    return [Route(entry.topic_filter, entry.log) for entry in settings.broker.all_entries]


def history_warnings(old: HistoryRules, new: HistoryRules, stored: StoredHistories | None) -> list[str]:
    """Return a warning for each edit that loses or changes readings.

    If `stored` is None, every log of the old configuration is assumed to contain messages.
    """
    comparison = _Comparison(old, new, stored or StoredHistories(old.descriptions))
    warnings = [
        *comparison.ended_histories(),
        *comparison.readings_left_behind(),
        *comparison.lower_limits(),
        *comparison.unapplied_fields(),
        *comparison.changed_timestamps(),
    ]
    return list(dict.fromkeys(warnings))


class _Comparison:
    def __init__(self, old: HistoryRules, new: HistoryRules, stored: StoredHistories) -> None:
        self._old = old
        self._new = new
        self._stored = stored
        self._moves = self._moves_since(old.routes)

    def _moves_since(self, routes: Sequence[Route]) -> list[Move]:
        """Return the topics that `routes` assigns to a log with a history, and the new configuration to another log."""
        logs = {route.log for route in routes if route.log in self._old.limits or self._has_readings(route.log)}
        moves = moved_topics(routes, self._new.routes) if logs else ()
        return [move for move in moves if move.old_log in logs and move.topics.encode() != DOLLAR_TOPICS]

    def _has_readings(self, log: str) -> bool:
        """Return whether a log's history has readings, or will soon be filled from the log's stored messages."""
        return history_log_of(log) in self._stored.logs or (log in self._old.limits and log in self._stored.logs)

    def _last_description(self, log: str) -> Description:
        return self._old.descriptions.get(log, self._stored.descriptions.get(log, UNDESCRIBED))

    def ended_histories(self) -> Iterator[str]:
        """Yield a warning for topics whose new readings will no longer be added to a history."""
        old, new = self._old, self._new
        accepted = Coverage()
        for route in new.routes if old.limits else ():
            accepted.add(route.topic_filter.decode())
        for topic_filter, log in old.routes:
            if log not in old.limits or topic_filter == DOLLAR_TOPICS:
                continue
            topics = topic_filter.decode()
            if log in new.descriptions and log not in new.limits:
                yield f"topics.{log}: {topics} stops getting a history, because `history` is removed"
            elif accepted.find(topics) is None:
                yield f"topics.{log}: topics of {topics} stop getting a history, because no entry matches them"
        for topics, old_log, new_log in self._moves:
            if old_log in old.limits and new_log not in new.limits:
                yield (
                    f"topics.{new_log}: {topics} stops getting a history, because it moves here from log {old_log}; "
                    "give it an entry with `history`"
                )

    def readings_left_behind(self) -> Iterator[str]:
        """Yield a warning for moved topics whose history won't include the messages stored in their former log."""
        old, new = self._old, self._new
        moves = list(moved_topics(old.routes, new.routes)) if new.limits else []
        # The topics may have moved in an earlier edit than the one that adds `history`.
        added = new.limits.keys() - old.limits.keys()
        for routes in self._stored.routes if added else ():
            moves += [move for move in moved_topics(routes, new.routes) if move.new_log in added]
        for topics, old_log, new_log in moves:
            is_copied = old_log in new.limits or self._has_readings(old_log)
            has_messages = old_log in self._stored.logs and topics.encode() != DOLLAR_TOPICS
            if new_log in new.limits and has_messages and not is_copied:
                yield (
                    f"topics.{new_log}: its history gets only new readings of {topics}; any that log {old_log} has stay "
                    "there, and expire with their messages; to keep them, give that log's entry `history` too"
                )

    def lower_limits(self) -> Iterator[str]:
        """Yield a warning for each lowered history limit, even if it deletes no readings yet."""
        old, new = self._old, self._new
        for log, limits in new.limits.items():
            step = limits.lowered_from(old.limits.get(log, HistoryLimits()))
            if step and (log in old.limits or self._has_readings(log)):
                yield f"topics.{log}: readings will be deleted sooner ({step})"
        for topics, old_log, new_log in self._moves:
            before, after = old.limits.get(old_log), new.limits.get(new_log)
            # Compare only the age limits. The two logs have different sensors, so their sizes aren't comparable.
            if before and after and (step := HistoryLimits(after.age_ms).lowered_from(before)):
                yield f"topics.{new_log}: {topics} gets a shorter history than in log {old_log} ({step})"

    def unapplied_fields(self) -> Iterator[str]:
        """Yield a warning for moved topics whose new `fields` don't apply to their history in the former log."""
        old, new = self._old, self._new
        moves = list(self._moves)
        edited = {log for log, one in new.descriptions.items() if one.fields != old.description_of(log).fields}
        for routes in self._stored.routes if edited else ():
            moves += [move for move in self._moves_since(routes) if move.new_log in edited]
        for topics, old_log, new_log in moves:
            applied = new.descriptions.get(old_log, self._last_description(old_log)).fields
            if self._has_readings(old_log) and not set(new.description_of(new_log).fields) <= set(applied):
                yield (
                    f"topics.{new_log}: its `fields` don't apply to the history that {topics} has in log {old_log}, "
                    "which is read with the fields of that log"
                )

    def changed_timestamps(self) -> Iterator[str]:
        """Yield a warning for each log whose new time keys may change the timestamps of stored readings."""
        for log, after in self._new.descriptions.items():
            before = self._last_description(log)
            if log not in self._stored.logs or before.time_keys == after.time_keys:
                continue
            if before.time_field is not None and after.time_field is None:
                yield (
                    f"topics.{log}: without `time_field`, the readings of stored messages are re-dated to their "
                    "arrival; to undo that, restore the key before retention deletes the messages"
                )
            else:
                yield (
                    f"topics.{log}: the new time keys also apply to stored messages in which they find a timestamp or "
                    "a list, so their readings may be re-dated"
                )
