"""Decide how many messages a node acquires beyond the free windows of its group members.

Each acquisition is a write to the NATS servers. With a window of 20 and writes of 70 ms, acquiring only the free window would
limit a member to 285 messages a second. The node therefore also acquires as many messages as each member has finished in
the last second. That number doubles with each acquisition while the writes hold the member back.

A fixed multiple of the window would be simpler, but a slow member would then hold work that other nodes could do.
"""

from highway.broker.delivery.groups.member import OnlineMember
from highway.broker.delivery.groups.work_ahead import MessageRate
from highway.clock import Clock


class AcquireAhead:
    """The rates at which the members at this node take the messages of one log."""

    __slots__ = ("_clock", "_rates")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._rates: dict[OnlineMember, MessageRate] = {}

    def note_sent(self, member: OnlineMember, messages: int) -> None:
        if member not in self._rates:
            self._rates[member] = MessageRate()
        self._rates[member].count(messages, self._clock.monotonic())

    def forget(self, member: OnlineMember) -> None:
        """Stop acquiring for a member that has gone offline."""
        self._rates.pop(member, None)

    def messages(self) -> int:
        """Return how many messages the members have received in about the last second, less the unacknowledged ones."""
        now = self._clock.monotonic()
        finished = (int(rate.at(now)) - len(member.recipient.inflight) for member, rate in self._rates.items())
        return sum(count for count in finished if count > 0)
