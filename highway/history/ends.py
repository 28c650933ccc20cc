"""Store the offset at which a history ends. Removing a topic entry, or its `history` key, ends that entry's history.

The history writer still copies the messages below that offset, even after a restart. The offset is stored in the same
write that deletes the history's limits (`server/history_holds.py`). It is deleted when `history` is configured again.

    key: HISTORY_END + the message log's name      value: the first offset that gets no history, as a decimal number
"""

from highway.foundations.stored_keys import HISTORY_END, HISTORY_LIMITS
from highway.storage import KeyValues


def end_put(log: str, offset: int | None) -> tuple[bytes, bytes | None]:
    """Return the (key, value) that ends a log's history at `offset`. With None, the stored end is deleted."""
    return HISTORY_END + log.encode(), None if offset is None else b"%d" % offset


def read_end(state: KeyValues, log: str) -> int | None:
    """Return the first offset of a log of messages that gets no history, or None if the history hasn't ended."""
    value = state.get(HISTORY_END + log.encode())
    return None if value is None else int(value)


def logs_with_writer(state: KeyValues) -> set[str]:
    """Return the names of the message logs that have stored history limits or a stored history end.

    Both count, because a cluster node may see a topic entry's removal before it sees the stored end. In between, the
    stored limits keep the node's history writer running.
    """
    prefixes = HISTORY_LIMITS, HISTORY_END
    return {key.removeprefix(prefix).decode() for prefix in prefixes for key, _ in state.items(prefix)}
