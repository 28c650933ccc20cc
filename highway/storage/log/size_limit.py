"""`max_bytes`: choosing the segments to delete when all logs together are too large.

Segments are deleted one at a time from the topic entry that is currently largest, until the limit is met. A flood of
messages therefore displaces the messages of its own entry, and a small entry loses nothing while another is larger. In
an entry with `per_topic`, the largest log loses its oldest segment.

A history is the only copy of its readings. So the histories lose segments only while they take more than three quarters
of the limit, and the logs of messages share the rest.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from highway.foundations.stored_keys import HISTORY_LOG_PREFIX

# Compacted logs lose no segments to the limit. If they fill it, these minimum shares keep the other logs from being
# emptied.
_LEAST_SHARE = 4  # the other logs may always use 1/4 of the limit
_LEAST_SHARE_OF_MESSAGES = 16  # message logs may always use 1/16 of the limit, however large the histories are


def spared_history_bytes(limit_bytes: int) -> int:
    """Return the size up to which the histories together lose nothing to `max_bytes`."""
    return limit_bytes * 3 // 4


def choose_segments(lengths: Mapping[str, Sequence[int]], limit_bytes: int, fixed_bytes: int) -> Counter[str]:
    """Return how many segments each log loses.

    `lengths` has the segment sizes of each log, oldest first. `fixed_bytes` count towards the limit, but can't be
    deleted.
    """
    histories = {name: segments for name, segments in lengths.items() if name.startswith(HISTORY_LOG_PREFIX)}
    messages = {name: segments for name, segments in lengths.items() if name not in histories}
    allowed_bytes = max(limit_bytes - fixed_bytes, limit_bytes // _LEAST_SHARE)

    message_bytes = sum(map(sum, messages.values()))
    for_histories = max(allowed_bytes - message_bytes, spared_history_bytes(limit_bytes))
    chosen = from_largest(histories, for_histories)

    history_bytes = sum(sum(segments[chosen[name] :]) for name, segments in histories.items())
    for_messages = max(allowed_bytes - history_bytes, limit_bytes // _LEAST_SHARE_OF_MESSAGES)
    return chosen + from_largest(messages, for_messages)


def from_largest(lengths: Mapping[str, Sequence[int]], allowed_bytes: int) -> Counter[str]:
    """Return how many segments each log loses until the rest fits, always the oldest of the largest entry."""
    entry_bytes: Counter[str] = Counter()
    # A heap of logs for each entry. Sizes are negative, because the smallest item of a heap comes first.
    entry_logs: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
    for name, segments in lengths.items():
        entry = name.partition("/")[0]
        entry_bytes[entry] += sum(segments)
        heapq.heappush(entry_logs[entry], (-sum(segments), name))
    chosen: Counter[str] = Counter()
    while entry_bytes.total() > allowed_bytes:
        ((entry, _),) = entry_bytes.most_common(1)
        negative_size, name = entry_logs[entry][0]
        length = lengths[name][chosen[name]]
        heapq.heapreplace(entry_logs[entry], (negative_size + length, name))
        entry_bytes[entry] -= length
        chosen[name] += 1
    return chosen
