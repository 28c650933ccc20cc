"""Every kind of health problem, and when people are notified of it. docs/troubleshooting.md has the same table."""

# ruff: noqa: PIE796  rows compare by identity, so two kinds with the same properties stay distinct

from dataclasses import dataclass
from enum import Enum
from typing import Literal

Level = Literal["error", "warning"]

NEVER = None
AT_ONCE = 0.0
FAILED_FOR_S = 180.0  # long enough that restarting the remote end of a bridge, sink or URL causes no notification
OUTAGE_FOR_S = 30.0  # the NATS servers need several seconds to choose a new leader
NODE_GONE_FOR_S = 15.0  # counted from the other nodes' takeover; systemd restarts a crashed node sooner
FORECAST_FOR_S = 7200.0  # longer than the one-hour disk trend, so that a single burst causes no notification

# All-clear texts. Findings with the same text count as one problem, so a problem can change its kind: an outage may
# turn into a storage fault, and a failing bridge may stop.
_ACCEPTS = "The broker accepts messages again"
_RENEWED = "{} is renewed, or no longer in use"
_NODE_IS_SETTLED = "The node on {} is back, replaced or no longer expected"
_WORKS = "{} no longer fails"
_HOLDS_UP_NONE = "Gateway {} no longer holds up an alarm"


@dataclass(eq=False)
class Row:
    """The severity and notification settings of one kind of health problem."""

    word: str  # the value of `kind` in the API; related kinds share a value
    level: Level
    notify_after_s: float | None  # how long the problem must last before people are notified; None means never
    all_clear: str = ""  # the text sent when the problem is over; the finding's subject replaces the braces
    is_urgent: bool = False
    # True for a site-wide problem, which is notified only once across restarts and nodes. The name of such a `Kind`
    # member is stored, so don't rename the member.
    is_of_site: bool = False


class Kind(Enum):
    """The kinds of health problem. README.md explains how to add a kind."""

    # The broker and its data.
    READ_ONLY = Row("read-only", "error", AT_ONCE, _ACCEPTS, is_urgent=True)
    OUTAGE = Row("outage", "error", OUTAGE_FOR_S, _ACCEPTS, is_urgent=True)
    DAMAGED_STATE = Row("damaged", "error", AT_ONCE, "The stored sessions are no longer damaged")
    DAMAGED_LOG = Row("damaged", "error", AT_ONCE, "Log {} no longer holds damaged messages")
    STOPPED_LOG = Row("stopped", "error", AT_ONCE, "Log {} is no longer stopped")
    UNREADABLE_LOG = Row("unreadable", "error", AT_ONCE, "Log {} has no more read errors")
    FAILED_TASK = Row("task", "error", AT_ONCE, _WORKS)
    STORAGE_SETTINGS = Row("storage", "warning", NEVER)
    DOUBTED_CLOCK = Row("clock", "warning", NEVER)

    # The disk.
    DISK_FILLS = Row("disk", "warning", FORECAST_FOR_S, "The disk is no longer about to fill up")
    BACKUPS_TAKE_SPACE = Row("backup", "warning", NEVER)
    BACKUP_OVERDUE = Row("backup", "warning", AT_ONCE, "The backup is no longer overdue")

    # The configuration.
    CERTIFICATE_EXPIRES = Row("certificate", "warning", AT_ONCE, _RENEWED)
    CERTIFICATE_EXPIRED = Row("certificate", "error", AT_ONCE, _RENEWED)
    FAILED_RELOAD = Row("reload", "error", NEVER)
    OTHER_TOPICS = Row("topics", "warning", NEVER)
    HIDDEN_USERS = Row("users", "warning", NEVER)

    # Bridges and sinks.
    FORWARDER_STOPPED = Row("bridge", "error", AT_ONCE, _WORKS)
    FORWARDER_FAILS = Row("bridge", "warning", FAILED_FOR_S, _WORKS)
    FORWARDER_BEHIND = Row("bridge", "warning", NEVER)
    SINK_REJECTS_ALL = Row("bridge", "warning", AT_ONCE, "{} no longer rejects all messages")
    DEAD_LETTERS = Row("bridge", "warning", NEVER)
    SINK_WITHOUT_VALUES = Row("bridge", "warning", NEVER)
    REBIRTH_NEEDED = Row("bridge", "warning", NEVER)
    STOPPED_CLOCK = Row("bridge", "warning", NEVER)

    # Histories.
    HISTORY_ON_HOLD = Row("history", "warning", AT_ONCE, "The hold on the history of log {} has ended")
    HISTORY_FAILS = Row("history", "warning", FAILED_FOR_S, "The history of log {} no longer fails")

    # Unplanned data loss.
    FORWARDER_LOSS = Row("lost", "warning", AT_ONCE, "{} no longer loses messages", is_of_site=True)
    ALARM_CHECK_LOSS = Row(
        "lost", "warning", AT_ONCE, "The alarm check of log {} no longer loses messages", is_of_site=True
    )
    HISTORY_LOSS = Row("history", "warning", AT_ONCE, "The history of log {} no longer loses messages", is_of_site=True)
    HISTORY_CUT = Row("history", "warning", AT_ONCE, "The history of log {} is no longer cut short", is_of_site=True)

    # Subscribers.
    MISSED_MESSAGES = Row("missed", "warning", NEVER)
    STUCK_CLIENT = Row("stuck", "warning", NEVER)
    SUBSCRIBER_BEHIND = Row("behind", "warning", NEVER)

    # Sensors. Open alarms and silent topics need no health alert, because the sinks already send the alarm messages.
    OPEN_ALARM = Row("alarm", "warning", NEVER)
    SILENT_TOPIC = Row("silent", "warning", NEVER)
    GATEWAY_ABSENT = Row("bridge", "warning", AT_ONCE, _HOLDS_UP_NONE)
    GATEWAY_ABSENT_URGENT = Row("bridge", "warning", AT_ONCE, _HOLDS_UP_NONE, is_urgent=True)
    UNCHECKED = Row("unchecked", "warning", NEVER)
    UNDATED = Row("clock", "warning", NEVER)

    # A cluster.
    SILENT_SERVER = Row("storage", "warning", OUTAGE_FOR_S, "NATS server {} answers again", is_of_site=True)
    LOST_NODE = Row("node", "warning", NODE_GONE_FOR_S, _NODE_IS_SETTLED, is_of_site=True)
    MISSING_FIGURES = Row("node", "warning", NEVER)

    @property
    def row(self) -> Row:
        return self._value_

    @property
    def is_notified(self) -> bool:
        return self.row.notify_after_s is not NEVER
