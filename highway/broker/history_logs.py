"""The names of the logs that hold the `history` of topic entries.

These logs exist only in the storage. The broker creates no `Feed` for them, so no subscriber, bridge or sink reads
them.
"""

from highway.foundations.stored_keys import HISTORY_LOG_PREFIX


def history_log_of(log: str) -> str:
    """Return the name of the history log that belongs to a message log."""
    return HISTORY_LOG_PREFIX + log


def is_history_log(name: str) -> bool:
    """Return whether a log of the storage holds a history."""
    return name.startswith(HISTORY_LOG_PREFIX)


def message_log_of(history_log: str) -> str:
    """Return the name of the message log that a history log belongs to."""
    return history_log.removeprefix(HISTORY_LOG_PREFIX)
