"""Compare the size limits of the logs with the size of the disk."""

import logging
import shutil
from dataclasses import replace

from highway.broker.history_logs import history_log_of
from highway.config import Settings

logger = logging.getLogger("highway.server")

_MIB = 1024 * 1024


def size_limit_of(settings: Settings) -> int:
    """Return the total bytes that the size limits allow. Without `max_bytes`, unlimited logs are left out."""
    # Treat a history without `history_bytes` as unlimited, because its default limit says nothing about the size that
    # the operator expects.
    unchosen = {history_log_of(entry.log) for entry in settings.file.topics if entry.history_bytes is None}
    logs = [replace(log, retention_bytes=None) if log.name in unchosen else log for log in settings.logs]
    total = sum((log.retention_bytes or 0) * (log.max_logs if log.per_topic else 1) for log in logs)
    max_bytes = settings.storage.max_bytes
    if max_bytes is None:
        return total
    return max_bytes if any(log.retention_bytes is None for log in logs) else min(total, max_bytes)


def warn_of_small_disk(settings: Settings) -> None:
    """Log a warning if the size limits allow more than the disk can take. Call it in a thread."""
    allowed = size_limit_of(settings)
    try:
        available_bytes = shutil.disk_usage(settings.data_dir).free
        if allowed > available_bytes:
            available_bytes += sum(path.stat().st_size for path in (settings.data_dir / "logs").glob("*/*"))
    except OSError:
        return  # the engine reports faults of the disk
    if allowed > available_bytes:
        logger.warning(
            "configuration: the size limits of the logs allow %s MiB together, but the disk has room for %s MiB; a full "
            "disk refuses new messages: lower retention_bytes or storage.max_bytes",
            f"{allowed // _MIB:,}",
            f"{available_bytes // _MIB:,}",
        )
