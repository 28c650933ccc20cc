"""Decide which gaps are reported, and which count as lost messages, for all kinds of readers and for operators.

gap                                   is reported to               counts as lost messages
retention, corruption                 every reader                 yes
unclean-stop, perhaps with a loss     every reader                 no: most of its offsets were never used
unclean-stop, known to be unused      readers that see offsets     no
skipped                               nobody                       no
"""

from highway.storage import SKIPPED, UNCLEAN_STOP, Gap


def is_reported(gap: Gap, *, sees_offsets: bool) -> bool:
    """Return whether a reader is notified of a gap.

    A reader that sees offsets is also notified of offsets left unused by a crash, because it would otherwise mistake
    the jump for a loss.
    """
    return gap.may_be_loss or (sees_offsets and gap.reason == UNCLEAN_STOP)


def counts_as_lost(reason: str) -> bool:
    """Return whether the offsets in a gap count as lost messages. `reason` may come from another broker."""
    return reason not in (SKIPPED, UNCLEAN_STOP)


def describe_gap(gap: Gap) -> str:
    """Return the text that follows "offsets <first> to <last>" in the log line about a gap."""
    if counts_as_lost(gap.reason):
        return f"are gone ({gap.reason})"
    if gap.may_be_loss:
        return "were skipped, and may include messages lost in a crash or a restore (unclean stop)"
    return "were never used (unclean stop)"
