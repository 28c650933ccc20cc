"""MQTT 5 clients for asyncio, cheap enough that one process can saturate a simulated cluster. Messages have QoS 1."""

import asyncio
from collections import Counter, deque
from typing import cast

from highway.cli.steps.load_generator import LoadError
from tests.benchmarks.cluster.simulation import WILLS
from tests.benchmarks.fleet_clients import PUBACK, PUBLISH
from tests.harness import packets, packets5

__all__ = ["Client", "Clients"]

SESSION_EXPIRY_S = 86_400
FIRST_ERROR_CODE = 0x80


class Client(asyncio.Protocol):
    """One connection. It acknowledges and counts each message that it gets."""

    def __init__(self, clients: Clients, name: str) -> None:
        self._clients = clients
        self._name = name
        self._splitter = packets.PacketSplitter()
        self._answers: deque[asyncio.Future[bytes]] = deque()  # in the order of the requests
        self._published = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._clients.open.add(self)

    def data_received(self, data: bytes) -> None:
        acks = []
        for first_byte, body in self._splitter.feed(data):
            if first_byte >> 4 == PUBLISH:
                message = packets.parse_publish(first_byte, body)  # topic and packet id are those of MQTT 3.1.1
                self._clients.received[message.topic.partition("/")[0]] += 1
                acks.append(packets.ack(PUBACK << 4, message.packet_id))
            elif first_byte == packets.DISCONNECT[0]:
                self._fail(f"disconnected with code {body[:1].hex()}")
            elif not (answer := self._answers.popleft()).cancelled():
                answer.set_result(body)
        if acks:
            self._transport.write(b"".join(acks))

    def connection_lost(self, _error: Exception | None) -> None:
        self._clients.open.discard(self)
        self._fail("the node closed the connection")

    def _fail(self, reason: str) -> None:
        while self._answers:
            if not (answer := self._answers.popleft()).cancelled():
                answer.set_exception(LoadError(f"{self._name}: {reason}"))

    def _ask(self, packet: bytes) -> asyncio.Future[bytes]:
        if self._transport.is_closing():
            raise LoadError(f"{self._name}: the node closed the connection")
        self._answers.append(asyncio.get_running_loop().create_future())
        self._transport.write(packet)
        return self._answers[-1]

    def _check(self, request: str, code: int) -> None:
        if code >= FIRST_ERROR_CODE:
            raise LoadError(f"{self._name}: {request} refused with code {code:#x}")

    async def log_in(self) -> None:
        """Create or resume a persistent session, with a Last Will."""
        will = f"{WILLS}/{self._name}", b"gone", 1, False
        packet = packets5.connect(
            self._name, clean_start=False, keep_alive=0, will=will, session_expiry_interval=SESSION_EXPIRY_S
        )
        connack = await self._ask(packet)
        self._check("CONNECT", connack[1])

    async def subscribe(self, topic_filter: str) -> None:
        suback = await self._ask(packets5.subscribe(1, (topic_filter, 1)))
        self._check("SUBSCRIBE", suback[-1])

    async def publish(self, topic: str, payload: bytes, *, retain: bool = False) -> None:
        self._published += 1
        packet_id = self._published % 65_000 + 1
        puback = await self._ask(packets5.publish(topic, payload, qos=1, packet_id=packet_id, retain=retain))
        self._check("PUBLISH", puback[2] if len(puback) > 2 else 0)

    def disconnect(self) -> None:
        self._transport.write(packets.DISCONNECT)
        self._transport.close()

    def abort(self) -> None:
        self._transport.abort()


class Clients:
    """All open connections, and the messages that they have received."""

    def __init__(self) -> None:
        self.open: set[Client] = set()
        self.received = Counter[str]()  # by the first level of the topic

    async def connect(self, port: int, name: str) -> Client:
        """Return a client that has logged in."""
        _, client = await asyncio.get_running_loop().create_connection(lambda: Client(self, name), "127.0.0.1", port)
        await client.log_in()
        return client

    def close(self) -> None:
        for client in list(self.open):
            client.abort()
