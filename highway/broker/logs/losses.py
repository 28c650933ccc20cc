"""What a gap means to a reader. Sessions, groups, bridges, sinks and the views of operators all ask here.

gap                                   is reported to               counts as lost messages
retention, corruption                 every reader                 yes
unclean-stop, perhaps with a loss     every reader                 no: most of its offsets were never used
unclean-stop, known to be unused      readers that see offsets     no
skipped                               nobody                       no
"""

from highway.storage import SKIPPED, UNCLEAN_STOP, Gap


def is_reported(gap: Gap, *, sees_offsets: bool) -> bool:
    """Return whether a reader is told of a gap. One that sees offsets would otherwise take the jump for a loss."""
    return gap.may_be_loss or (sees_offsets and gap.reason == UNCLEAN_STOP)


def counts_as_lost(reason: str) -> bool:
    """Return whether each offset in a gap had a message. The reason may also be one that another broker has sent."""
    return reason not in (SKIPPED, UNCLEAN_STOP)
