"""Give the gaps of a copied log their reasons. Both engines record the offsets that a copy jumps over as `skipped`.

gap in the source                     in the copy
retention                             the same
unclean-stop, perhaps with a loss     the same
unclean-stop, known to be unused      skipped: a cluster's checkpoint would turn it into a possible loss
corruption                            skipped: a cluster has no command to repair it
"""

from highway.foundations.ranges import subtract
from highway.storage import RETENTION, SKIPPED, UNCLEAN_STOP, Gap, Log, skip_gaps


def copy_gaps(log: Log, copy: Log) -> None:
    """Record why the complete `copy` of `log` lacks offsets. The reasons are durable once its engine is closed."""
    for gap in [*_overtaken(log, copy), *_inherited(log)]:
        copy.adopt_gap(gap)


def _overtaken(log: Log, copy: Log) -> list[Gap]:
    """Return the offsets whose messages a cluster's retention deleted before they were copied."""
    start = log.log_start_offset
    jumped = [
        (gap.from_offset, min(gap.to_offset, start))
        for gap in copy.gaps
        if gap.reason == SKIPPED and gap.from_offset < start
    ]
    return [Gap(begin, end, RETENTION, copy.last_ms) for begin, end in subtract(jumped, log.gaps)]


def _inherited(log: Log) -> list[Gap]:
    """Return the gaps of the source that the copy must record."""
    first = skip_gaps(log.gaps, log.log_start_offset)
    found = []
    for gap in log.gaps:
        if gap.may_be_loss and gap.reason in (UNCLEAN_STOP, RETENTION):
            found.append(gap)
        elif not gap.may_be_loss and gap.to_offset <= first:
            # Readers would count these offsets as deleted messages, and a crash or a restore can skip millions.
            found.append(Gap(gap.from_offset, gap.to_offset, SKIPPED, gap.when_ms))
    return found
