"""Run the brokers and links of a topology, apply steps, and find out when the traffic has ended.

Each arc carries marks on a topic of its own, behind the messages that wait for that arc. If a mark has crossed every
arc, and no broker has stored anything else meanwhile, nothing is under way. No verdict therefore depends on a time.
"""

import asyncio
from contextlib import AsyncExitStack
from itertools import count

from tests.bridge.topologies.link import Link
from tests.bridge.topologies.members import MEMBERS
from tests.bridge.topologies.script import Cut, Publish, Settle, Start, Stop
from tests.harness.broker_process import free_port
from tests.harness.timing import PATIENCE_S

POLL_S = 0.003
FIRST_RESEND_S, LONGEST_RESEND_S = 0.05, 0.3
# Each set of marks moves every message at least one arc further, and no permitted way is nearly so long.
MOST_MARKS = 24
ENDLESS_COPIES = 120  # a full mesh of six has 65 ways from one broker to another
# The second set of marks follows the retained messages that a new connection sends after its backlog.
QUIET_MARKS = 2


class NoRestError(Exception):
    """The traffic doesn't end, or a link carries nothing."""


class Network(AsyncExitStack):
    def __init__(self, topology, folder):
        super().__init__()
        self._topology = topology
        self._members = {name: MEMBERS[kind](folder / name) for name, kind in topology.kinds.items()}
        self._links = {bridge.name: Link(self._members[bridge.remote]) for bridge in topology.bridges}
        self._mark_numbers = count(1)

    @property
    def stored(self):
        return {name: member.client.stored for name, member in self._members.items()}

    async def start(self, late):
        """Start the brokers, and connect all bridges except the `late` ones."""
        for link in self._links.values():
            await link.open(free_port())
            self.push_async_callback(link.close)
        for name, member in self._members.items():
            member.configure({one: self._links[one.name].port for one in self._topology.bridges if one.owner == name})
            self.push_async_callback(member.stop)
        self.callback(self._cut_all)  # an endless loop would delay the stops
        starts = [member.start() for member in self._members.values()]
        for result in await asyncio.gather(*starts, return_exceptions=True):
            if result is not None:
                raise result
        for bridge in self._topology.bridges:
            if bridge not in late:
                self._links[bridge.name].mend()
        await self._settle()

    def _cut_all(self):
        for link in self._links.values():
            link.cut()

    async def apply(self, step):
        match step:
            case Publish():
                messages = [(step.topic, payload) for payload in step.payloads]
                await self._members[step.broker].client.publish(messages, retain=step.is_retained)
            case Cut():
                self._links[step.bridge].cut_after(step.after_bytes)
            case Stop():
                await self._members[step.broker].stop()
            case Start():
                await self._members[step.broker].start()
            case Settle():
                for link in self._links.values():
                    link.cut_if_due()
                await self._settle()

    async def end_round(self):
        """End all outages, and wait for the rest."""
        for link in self._links.values():
            link.cut_if_due()
            link.mend()
        await self._settle()

    async def _settle(self):
        arcs = [arc for arc in self._topology.arcs if self._is_up(arc.bridge)]
        quiet = 0
        for _ in range(MOST_MARKS):
            before = self._totals()
            await self._send_marks(arcs)
            quiet = quiet + 1 if self._totals() == before else 0
            if quiet == QUIET_MARKS:
                return
        raise self._endless()

    def _is_up(self, bridge):
        ends = self._members[bridge.owner], self._members[bridge.remote]
        return self._links[bridge.name].is_up.is_set() and all(end.is_running.is_set() for end in ends)

    def _totals(self):
        return [member.client.total for member in self._members.values()]

    async def _send_marks(self, arcs):
        """Return once a new mark has crossed each arc. Marks are resent, because an arc may not be subscribed yet."""
        number, now = next(self._mark_numbers), asyncio.get_running_loop().time
        resend_at, pause_s, deadline = now(), FIRST_RESEND_S, now() + PATIENCE_S
        while arcs := [arc for arc in arcs if not self._has_mark(arc, number)]:
            if any(member.client.most_copies > ENDLESS_COPIES for member in self._members.values()):
                raise self._endless()
            if now() > deadline:
                raise NoRestError(f"stuck: nothing goes {', '.join(f'{arc.source}>{arc.target}' for arc in arcs)}")
            if now() >= resend_at:
                await asyncio.gather(*(self._publish_marks(name, arcs, number) for name in self._members))
                resend_at, pause_s = now() + pause_s, min(2 * pause_s, LONGEST_RESEND_S)
            await asyncio.sleep(POLL_S)

    async def _publish_marks(self, broker, arcs, number):
        marks = [(arc.mark_topic, str(number)) for arc in arcs if arc.source == broker]
        await self._members[broker].client.publish(marks)

    def _has_mark(self, arc, number):
        """The source's client must have it too, or that client might not have counted the earlier messages."""
        clients = self._members[arc.source].client, self._members[arc.target].client
        return all(client.marks.get(arc.mark_topic) == number for client in clients)

    def _endless(self):
        copies, broker, payload, topic = max(
            (copies, broker, payload, topic)
            for broker, stored in self.stored.items()
            for payload, by_topic in stored.items()
            for topic, copies in by_topic.items()
        )
        return NoRestError(f"endless: {broker} has {copies} copies of message {payload} on {topic}, and more arrive")
