"""Where a history ends once its entry, or the key `history`, has been removed.

Its writer still copies the messages that were stored until then, even after a restart. The end is stored together with
the removal of the history's limits (`server/history_holds.py`), and is deleted when the key returns.

    key: HISTORY_END, the log of messages      value: the first offset that gets no history, as a decimal number
"""

from highway.storage import KeyValues
from highway.stored_keys import HISTORY_END, HISTORY_LIMITS


def end_put(log: str, offset: int | None) -> tuple[bytes, bytes | None]:
    """Return the (key, value) that ends a log's history at `offset`. With None, the stored end is deleted."""
    return HISTORY_END + log.encode(), None if offset is None else b"%d" % offset


def read_end(state: KeyValues, log: str) -> int | None:
    """Return the first offset of a log of messages that gets no history, or None if the history hasn't ended."""
    value = state.get(HISTORY_END + log.encode())
    return None if value is None else int(value)


def logs_with_writer(state: KeyValues) -> set[str]:
    """Return the logs of messages whose history has limits or an end.

    A cluster node may see an entry's removal before it sees the stored end. The stored limits keep its writer until
    then.
    """
    prefixes = HISTORY_LIMITS, HISTORY_END
    return {key.removeprefix(prefix).decode() for prefix in prefixes for key, _ in state.items(prefix)}
