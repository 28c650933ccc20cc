"""Where a history ends once its entry, or the key `history`, has been removed.

Its writer still copies the messages that were stored until then, even after a restart. The end is stored together with
the removal of the history's limits (`server/history_holds.py`), and is deleted when the key returns.

    key: HISTORY_END, the log of messages      value: the first offset that gets no history, as a decimal number
"""

from highway.storage import KeyValues
from highway.stored_keys import HISTORY_END, HISTORY_LIMITS


def end_put(log: str, offset: int | None) -> tuple[bytes, bytes | None]:
    """Return the put that ends the history of a log of messages, or with None continues it."""
    return HISTORY_END + log.encode(), None if offset is None else b"%d" % offset


def read_end(state: KeyValues, log: str) -> int | None:
    """Return the first offset of a log of messages that gets no history, or None if the history hasn't ended."""
    value = state.get(HISTORY_END + log.encode())
    return None if value is None else int(value)


def logs_with_writer(state: KeyValues) -> set[str]:
    """Return the logs of messages whose history has limits or an end.

    A node of a cluster may learn that an entry is gone before it learns the end. Then it still has the limits.
    """
    prefixes = HISTORY_LIMITS, HISTORY_END
    return {key.removeprefix(prefix).decode() for prefix in prefixes for key, _ in state.items(prefix)}
