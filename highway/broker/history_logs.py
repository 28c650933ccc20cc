"""The names of the logs that hold the `history` of topic entries.

They are logs of the storage, but not of the broker: they get no feed, so no subscriber, bridge or sink reads them.
"""

_PREFIX = "_history-"  # the name of an operator's log can't begin with "_"


def history_log_of(log: str) -> str:
    """Return the name of the log with the history of a log of messages."""
    return _PREFIX + log


def is_history_log(name: str) -> bool:
    """Return whether a log of the storage holds a history."""
    return name.startswith(_PREFIX)


def message_log_of(history_log: str) -> str:
    """Return the name of the log of messages whose history a log has."""
    return history_log.removeprefix(_PREFIX)
