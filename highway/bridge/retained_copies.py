"""Distinguish the retained messages that a SUBSCRIBE returns ("copies") from new messages of a third-party broker.

A bridge asks for the RETAIN flag as it was published, so a copy looks like a new reading with the same value. Only the
order identifies a copy: after the SUBACK, each retained topic of the filter arrives once, before that topic's new
messages. This holds if no older message waits in the session, and only until the other broker has sent all copies. In
doubt a message counts as new, because a duplicate does less harm than a loss.

Owner: the event loop.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from highway.mqtt.client import AnyPublish
from highway.mqtt.topics import matches

from .connection import BridgeConnection

# With this many unacknowledged messages, the other broker is assumed to have a backlog. It is mosquitto's default
# window, and a broker with a larger window and a backlog usually exceeds it.
FEW_MESSAGES = 20
# On a busy link, the queue counts as empty after this many consecutive round trips with a partly unused window.
OPEN_WINDOW_ROUNDS = 10
MAX_ROUNDS = 1000


class QuietPeriod(NamedTuple):
    """How long to keep pinging before the other broker's queue counts as empty."""

    # The pause between pings, needed because a broker may answer a ping while it reads messages from disk.
    pause_s: float
    quiet_rounds: int  # the number of consecutive round trips that must bring no message


# Assuming too early that the backlog has ended could lose a reading. For retained copies, it only causes a duplicate.
FOR_BACKLOG = QuietPeriod(pause_s=0.1, quiet_rounds=4)
# A busy Highway may answer the first ping before it sends the copies, in the next turn of its event loop.
FOR_COPIES = QuietPeriod(pause_s=0, quiet_rounds=2)


@dataclass(slots=True)
class _Wait:
    then: Callable[[bool], None]
    patience: QuietPeriod
    received: int  # `RemoteQueue.received` at the end of the last round trip
    rounds: int = 0
    quiet_rounds: int = 0
    open_window_rounds: int = 0


class RemoteQueue:
    """The messages that wait for one connection at the other broker.

    MQTT has no request for their number. But a broker sends as many messages as its window allows before it answers a
    ping. The queue is therefore empty if round trips bring no message, or leave part of the window unused.
    On a slow link, Highway paces its copies without filling the window, so a round trip with a copy proves nothing.
    """

    def __init__(self, connection: BridgeConnection, when_acknowledged: Callable[[Callable[[], None]], None]) -> None:
        """`when_acknowledged` calls back once all messages so far are acknowledged."""
        self.received = 0  # counts the messages of any QoS
        self._last_copy = 0  # the value of `received` at the last `note_copy`
        self._connection = connection
        self._when_acknowledged: Callable[[Callable[[], None]], None] | None = when_acknowledged
        self._to_acknowledge = self._acknowledged = 0  # both count messages with QoS 1 or 2
        self._unreleased: set[int] = set()  # the packet ids of the QoS 2 messages that wait for a PUBREL
        self._window = 1  # estimates the other broker's window: the most unacknowledged messages at any ping

    def note_message(self, packet: AnyPublish) -> None:
        self.received += 1
        if packet.qos:
            self._to_acknowledge += 1

    def note_copy(self) -> None:
        """Note that the last message was a copy, so more copies may be waiting."""
        self._last_copy = self.received

    def note_acknowledgement(self) -> None:
        self._acknowledged += 1

    def note_receipt(self, packet_id: int) -> None:
        """Note a PUBREC. The message keeps its place in the other broker's window until `note_completion`."""
        self._unreleased.add(packet_id)

    def note_completion(self, packet_ids: Sequence[int]) -> None:
        """Note a PUBCOMP for each packet id."""
        completed = self._unreleased.intersection(packet_ids)
        self._unreleased -= completed
        self._acknowledged += len(completed)

    def when_empty(self, patience: QuietPeriod, then: Callable[[bool], None]) -> None:
        """Call `then` with True once the queue is empty, or False after MAX_ROUNDS; never if the connection ends."""
        self._ping(_Wait(then, patience, self.received))

    def close(self) -> None:
        """Stop pinging. Dropping the callback also breaks a reference cycle that would keep the connection alive."""
        self._when_acknowledged = None

    def _ping(self, wait: _Wait) -> None:
        if self._when_acknowledged is not None:
            self._connection.after_round_trip(partial(self._answered, wait, self._acknowledged))

    def _answered(self, wait: _Wait, acknowledged_before: int) -> None:
        unacknowledged = self._to_acknowledge - acknowledged_before  # as the other broker saw it at the ping
        self._window = max(self._window, unacknowledged)
        was_quiet = not unacknowledged and self.received == wait.received
        was_window_open = unacknowledged < min(self._window, FEW_MESSAGES) and self._last_copy <= wait.received
        wait.received = self.received
        wait.rounds += 1
        wait.quiet_rounds = wait.quiet_rounds + 1 if was_quiet else 0
        wait.open_window_rounds = wait.open_window_rounds + 1 if was_window_open else 0
        is_empty = wait.quiet_rounds >= wait.patience.quiet_rounds or wait.open_window_rounds >= OPEN_WINDOW_ROUNDS
        if is_empty or wait.rounds >= MAX_ROUNDS:
            wait.then(is_empty)
        elif self._when_acknowledged is not None:
            self._when_acknowledged(partial(self._pause, wait))

    def _pause(self, wait: _Wait) -> None:
        asyncio.get_running_loop().call_later(wait.patience.pause_s, self._ping, wait)


class RetainedCopies:
    """Tracks which retained messages a connection still expects in response to its SUBSCRIBE packets."""

    def __init__(self, queue: RemoteQueue, *, has_session: bool) -> None:
        self._queue = queue
        self._has_session = self._may_have_backlog = has_session
        self._postponed: list[Callable[[], None]] = []
        # For each SUBSCRIBE: its filter, and the topics whose retained message has arrived.
        self._expected: list[tuple[bytes, set[bytes]]] = []

    def after_backlog(self, subscribe: Callable[[], None]) -> None:
        """Call `subscribe` once the session's queued messages have arrived, or after MAX_ROUNDS round trips."""
        if not self._postponed:
            self._queue.when_empty(FOR_BACKLOG, self._end_backlog)
        self._postponed.append(subscribe)

    def _end_backlog(self, is_empty: bool) -> None:  # noqa: FBT001  a callback
        if is_empty:
            self._may_have_backlog = False
        postponed, self._postponed = self._postponed, []
        for subscribe in postponed:
            subscribe()

    def close(self) -> None:
        """Cancel the postponed subscriptions, and stop pinging."""
        self._postponed.clear()
        self._queue.close()

    def expect(self, topic_filter: bytes) -> None:
        """Start expecting a filter's retained messages. Call this at the SUBACK."""
        if self._may_have_backlog and self._queue.received:
            return  # a topic's first message may come from the session's backlog, and must not be taken for a copy
        self._may_have_backlog = False
        self._expected.append((topic_filter, set()))
        self._queue.when_empty(FOR_COPIES, self._end_oldest)

    def _end_oldest(self, _is_empty: bool) -> None:  # noqa: FBT001  a callback
        del self._expected[0]

    def take(self, packet: AnyPublish) -> bool:
        """Return whether a message is a retained copy. Each SUBSCRIBE accounts for one copy on each topic."""
        if not packet.retain:
            return False
        for topic_filter, arrived in self._expected:
            if packet.topic_name not in arrived and matches(topic_filter, packet.topic_name):
                arrived.add(packet.topic_name)
                # Extend the wait for copies only if the session survived. A broker that lost the session may have lost
                # its retained messages too, and then this message is a new reading.
                if self._has_session:
                    self._queue.note_copy()
                return True
        return False
