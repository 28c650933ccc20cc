"""The test's client at one broker, which publishes, and counts what the broker stores."""

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress

from tests.bridge.topologies.link import HOST
from tests.harness import packets
from tests.harness.raw_client import PUBACK

REPLAY = "$replay/earliest/"
PUBLISH_TYPE, SUBACK = 3, 0x90


class Client:
    """At a Highway, it replays the log after each start. At mosquitto, it has a persistent session."""

    def __init__(self, *, has_log):
        self.stored = defaultdict(Counter)  # copies by payload and topic
        self.total = 0
        self.most_copies = 0
        self.marks = {}  # the highest number by topic
        self._has_log = has_log
        self._received = set()
        self._unanswered = 0
        self._answered = asyncio.Event()
        self._writer = self._reading = None

    async def connect(self, port):
        is_first = self._writer is None
        if self._has_log:
            self.stored.clear()
            self.total = 0
        reader, self._writer = await asyncio.open_connection(HOST, port)
        self._reading = asyncio.create_task(self._read(reader))
        subscription = (f"{REPLAY}#", 0) if self._has_log else ("#", 1)
        # mosquitto would send its retained messages again for a second SUBSCRIBE.
        requests = [packets.subscribe(1, subscription)] if self._has_log or is_first else []
        self._writer.write(packets.connect("test", clean=self._has_log, keep_alive=0))
        await self._request(requests)

    async def disconnect(self):
        if self._writer is not None:
            self._writer.close()
            await self._reading

    async def publish(self, messages, *, retain=False):
        """Publish pairs of topic and payload in one write, and wait for the acknowledgements."""
        await self._request(
            [
                packets.publish(topic, payload.encode(), qos=1, packet_id=packet_id, retain=retain)
                for packet_id, (topic, payload) in enumerate(messages, 1)
            ]
        )

    async def _request(self, requests):
        if requests:
            self._unanswered = len(requests)
            self._answered.clear()
            self._writer.write(b"".join(requests))
            await self._answered.wait()

    async def _read(self, reader):
        splitter = packets.PacketSplitter()
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                for first_byte, body in splitter.feed(data):
                    self._handle(first_byte, body)

    def _handle(self, first_byte, body):
        if first_byte in (PUBACK, SUBACK):
            self._unanswered -= 1
            if not self._unanswered:
                self._answered.set()
        elif first_byte >> 4 == PUBLISH_TYPE:
            message = packets.parse_publish(first_byte, body)
            if message.qos and not self._writer.is_closing():
                self._writer.write(packets.ack(PUBACK, message.packet_id))
            # mosquitto resends to this client what a stop has left unacknowledged, which is no second copy.
            delivery = message.packet_id, message.topic, message.payload
            if message.dup and delivery in self._received:
                return
            self._received.add(delivery)
            self._count(message.topic.removeprefix(REPLAY), message.payload.decode())

    def _count(self, topic, payload):
        if topic.startswith("marks/"):
            self.marks[topic] = max(int(payload), self.marks.get(topic, 0))
            return
        self.stored[payload][topic] += 1
        self.total += 1
        self.most_copies = max(self.most_copies, self.stored[payload][topic])
