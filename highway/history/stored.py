"""Read a history's last mark directly from a data directory, without a running broker."""

from collections.abc import Callable

from highway.errors import StorageError
from highway.readings.marks import MARK_FILTERS, Mark, last_mark_in
from highway.storage.log.reader import Lost, load_before
from highway.storage.recovery.log_recovery import RecoveredLog


def stored_mark(history: RecoveredLog, on_lost: Callable[[Lost], None]) -> Mark | None:
    """Return the last mark of a history log, if it has one. Raises StorageError if the log can't be read.

    `on_lost` is called for each damaged range that may have contained the last mark.
    """
    offsets = range(history.state.log_start, history.end)
    for _, batch in reversed(history.tail):
        if (mark := last_mark_in(batch, offsets)) is not None:
            return mark
    before = history.segment_end
    while before > offsets.start:
        try:
            loaded = load_before(history.segments, before, history.segment_end, MARK_FILTERS)
        except OSError as error:
            hint = "nothing is lost; check the disk and try again"
            raise StorageError(f"log {history.state.name}: can't read below offset {before}: {error}", hint) from error
        for lost in loaded.lost:
            on_lost(lost)
        if loaded.batch is None:
            return None
        if (mark := last_mark_in(loaded.batch, offsets)) is not None:
            return mark
        before = loaded.batch.base_offset
    return None
