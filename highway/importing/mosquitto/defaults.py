"""Reports where Highway differs from mosquitto's defaults.

Differences that affect every installation are listed in docs/from-mosquitto.md instead.
"""

from collections.abc import Iterable

from highway.foundations.log_lines import counted
from highway.importing.mosquitto.conf_file import ConfFile
from highway.importing.mosquitto.database import StoredSession

_SHOWN_SESSIONS = 5

GUIDE = 'for what differs at every site, see "What is different afterwards" in docs/from-mosquitto.md'
QOS_0_WAITS = (
    "messages with QoS 0 now wait for offline sessions too, however old they get; give commands a Message Expiry "
    "Interval, or their clients a clean session"
)


def note_qos_0(conf: ConfFile, sessions: Iterable[StoredSession]) -> None:
    """Warn that QoS 0 messages are now queued, unless mosquitto queued them too. `sessions` must exclude bridges."""
    if conf.queues_qos_0:
        return
    names = [one.client_id for one in sessions if any(not options.qos for options in one.subscriptions.values())]
    shown = ", ".join(map(repr, names[:_SHOWN_SESSIONS])) + ", ..." * (len(names) > _SHOWN_SESSIONS)
    affected = f" ({counted(len(names), 'stored session')} subscribed with QoS 0: {shown})" if names else ""
    conf.report.note(conf.path, QOS_0_WAITS + affected)
