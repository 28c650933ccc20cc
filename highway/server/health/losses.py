"""Findings about the unplanned data loss of the last day. `recent_losses` and `skipped_messages` have the records."""

from collections.abc import Iterator

from highway.broker.core import Core
from highway.broker.recent_losses import Loss, Part, recent_losses
from highway.foundations.log_lines import counted, printable
from highway.history.histories import cut_text
from highway.readings.skipped_messages import Skipped, recently_skipped

from .finding import Affected, HealthFinding, as_sentence
from .kinds import ProblemKind


def findings(core: Core) -> Iterator[HealthFinding]:
    """Yield one finding for each component that has recently lost data, with the time of its latest loss."""
    for loss in recent_losses(core):
        yield _finding_of(loss)._replace(when_ms=core.time.wall_ms(loss.last_ms))
    for reader, skipped in recently_skipped(core):
        yield _finding_of_skipped(reader, skipped)._replace(when_ms=core.time.wall_ms(skipped.last_ms))


def _finding_of_skipped(reader: str, skipped: Skipped) -> HealthFinding:
    title = as_sentence(reader)
    log, offset, reason = skipped.latest[-1]
    messages = counted(skipped.messages, "unreadable message")
    which = "the last at" if skipped.messages > 1 else "at"
    text = f"{title} has skipped {messages}, {which} offset {offset} of log {printable(log)}: {reason}"
    kind, _, name = reader.partition(" ")
    affected = Affected(kind, name) if kind == "sink" else None
    return HealthFinding(ProblemKind.UNREADABLE_MESSAGE, text, subject=title, log=log, affected=affected)


def _finding_of(loss: Loss) -> HealthFinding:
    name = loss.name
    messages = counted(loss.messages, "message")
    if loss.is_upper_bound:
        messages = f"up to {messages}"
    match loss.part:
        case Part.FORWARDER:
            title = as_sentence(name)
            text = f"{title} has lost {messages}, deleted or damaged before delivery"
            kind, _, forwarder = name.partition(" ")  # such as `sink archive` or `group $share/workers/jobs/#`
            return HealthFinding(ProblemKind.FORWARDER_LOSS, text, subject=title, affected=Affected(kind, forwarder))
        case Part.ALARM_CHECK:
            text = f"The alarm check of log {name} has lost {messages}, deleted or damaged before evaluation"
            return HealthFinding(ProblemKind.ALARM_CHECK_LOSS, text, subject=name, log=name)
        case Part.HISTORY:
            text = f"The history of log {name} lacks {messages}, deleted or damaged before it had them"
            return HealthFinding(ProblemKind.HISTORY_LOSS, text, subject=name, log=name)
        case Part.HISTORY_SIZE:
            return HealthFinding(ProblemKind.HISTORY_CUT, as_sentence(cut_text(name)), subject=name, log=name)
