"""How much `history_bytes` and `storage.max_bytes` let a history grow."""

from collections.abc import Mapping

from highway.storage import LogSettings
from highway.storage.log.size_limit import spared_history_bytes


def free_history_bytes(history: LogSettings, sizes: Mapping[str, int], max_bytes: int | None) -> int | None:
    """Return how many bytes a history can grow before a size limit may delete readings; None without a limit.

    `sizes` maps the name of every history log to its size in bytes.
    """
    free = []
    if history.retention_bytes is not None:
        free.append(history.retention_bytes - sizes[history.name])
    if max_bytes is not None:
        free.append(spared_history_bytes(max_bytes) - sum(sizes.values()))
    return max(0, min(free)) if free else None
