"""Find the message that crashes a group's workers, and keep a record of skipped messages.

A worker may hold a thousand prefetched messages when it crashes, and handles them in order. So only the oldest
unacknowledged one is blamed, and only if the connection failed (`Ending.is_failure`). The counts are in memory, and
each node of a cluster has its own.
"""

from typing import NamedTuple

from highway.broker.sessions.waiting_message import WaitingMessage

MAX_SKIPPED = 20  # the skipped messages that a group remembers


class Blamed(NamedTuple):
    """A message of a group, and how many connections have failed at it."""

    message: WaitingMessage
    connections: int


class Skipped(NamedTuple):
    """A message that a group has skipped. It stays in its log."""

    log: str
    offset: int
    time_ms: int  # commit time of the skip
    deliveries: int = 0  # the failed deliveries that reached `max_deliveries`; 0 if an operator skipped the message
