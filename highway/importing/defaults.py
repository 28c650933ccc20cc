"""Lists where Highway differs from what mosquitto does without a line in its file."""

from collections.abc import Iterable

from highway.config.schema import LimitsSection
from highway.config.units import format_duration, format_size
from highway.importing.conf_file import ConfFile
from highway.importing.database import StoredSession
from highway.log_lines import counted

_LIMITS = LimitsSection()
_SHOWN_SESSIONS = 5

QOS_0_WAITS = (
    "messages with QoS 0 now wait for offline sessions too, however old they get; give commands a Message Expiry "
    "Interval, or their clients a clean session"
)
ONE_COPY = "a client gets one copy of a message for overlapping subscriptions, with their highest QoS"
OWNERS = "a session belongs to its user, and a client of another user can't take its client id"

# A keyword whose line is listed by itself, or "" -> the difference.
_DIFFERENCES = (
    ("allow_duplicate_messages", ONE_COPY),
    (
        "max_queued_messages",
        "a queue doesn't end at 1,000 messages; a full log drops the oldest; see `retention_bytes`",
    ),
    ("check_retain_source", "a retained message is delivered also after its publisher has lost the right to the topic"),
    ("", OWNERS),
    (
        "",
        (
            f"stopping the broker publishes no wills; they come {format_duration(_LIMITS.will_grace)} after the start, for "
            "clients that don't return; see `limits.will_grace`"
        ),
    ),
    (
        "",
        (
            "`$SYS` has only some of the topics of mosquitto, and clients can't publish below $CONTROL, $replay, $log, $fetch, "
            "$range, $gap, $end and $highway/alarms"
        ),
    ),
    (
        "",
        (
            f"there are limits that mosquitto didn't have, such as {format_size(_LIMITS.max_connect_packet)} for a CONNECT, and "
            "on the numbers of connections, sessions and retained messages; see `limits` in `highway config show`"
        ),
    ),
)


def note_defaults(conf: ConfFile, sessions: Iterable[StoredSession]) -> None:
    """Add the differences to the report. `sessions` are those of clients."""
    if not conf.queues_qos_0:
        names = [one.client_id for one in sessions if any(not options.qos for options in one.subscriptions.values())]
        shown = ", ".join(map(repr, names[:_SHOWN_SESSIONS])) + ", ..." * (len(names) > _SHOWN_SESSIONS)
        affected = f" ({counted(len(names), 'stored session')} subscribed with QoS 0: {shown})" if names else ""
        conf.report.note(conf.path, QOS_0_WAITS + affected)
    if not conf.is_2_1 and "max_packet_size" not in conf.keywords:
        conf.report.note(conf.path, "packets may exceed the 2,000,000 bytes of mosquitto 2.1; see `limits.max_packet`")
    for keyword, difference in _DIFFERENCES:
        if keyword not in conf.keywords:
            conf.report.note(conf.path, difference)
