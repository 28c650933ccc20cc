"""Clients with persistent sessions that move to the next node whenever theirs doesn't answer, as MQTT prescribes."""

import itertools
import os
import threading
import time
from contextlib import suppress

from tests.harness import packets

PATIENCE_S = 5.0
CONNECT_S = 15.0
WINDOW = 5
PUBACK, PUBREC, PUBREL, PUBCOMP = 0x40, 0x50, 0x62, 0x70


def number_in(payload):
    return int(payload.split()[0])


class Roamer(threading.Thread):
    """One client. `faults` has what the broker did wrong."""

    def __init__(self, name, nodes):
        super().__init__(name=name, daemon=True)
        self.faults = []
        self.has_ended = False
        self.must_move = False
        self.visited = []  # the node of each accepted connection
        self._nodes = nodes

    @property
    def moves(self):
        return sum(before != after for before, after in itertools.pairwise(self.visited))

    def run(self):
        has_session = False
        for node in itertools.cycle(self._nodes):
            if self.has_ended:
                return
            with suppress(OSError), node.connect(PATIENCE_S) as client:
                client.send(packets.connect(self.name, clean=False))
                answer = client.read_packet(timeout=CONNECT_S)
                if answer is not None and answer[1][1] == 0:
                    if has_session and not answer[1][0]:
                        self.faults.append(f"the session of {self.name} was forgotten")
                    has_session, self.must_move = True, False
                    self.visited.append(node)
                    self.resume(client)
                    self._serve(client)
            time.sleep(0.2)

    def _serve(self, client):
        while not self.has_ended and not self.must_move:
            self.send_more(client)
            client.send(packets.PINGREQ)
            has_pong = False
            while not has_pong or self.is_waiting:
                packet = client.read_packet()
                if packet is None:
                    return
                has_pong |= packet[0] == packets.PINGRESP[0]
                self.handle(client, *packet)
            time.sleep(0.05)


class RoamingPublisher(Roamer):
    """Publishes the numbers below `goal` as retained messages."""

    def __init__(self, topic, qos, nodes):
        super().__init__(topic, nodes)
        self.topic, self.qos = topic, qos
        self.goal = self.sent = 0
        self.window = WINDOW  # how many messages may be unanswered
        self.written_at = set()  # the nodes at which messages were acknowledged
        self._unanswered = {}  # what to resend, by packet id

    @property
    def is_waiting(self):
        return bool(self._unanswered)

    @property
    def is_done(self):
        return self.sent == self.goal and not self._unanswered

    def resume(self, client):
        client.send(b"".join(self._unanswered.values()))

    def send_more(self, client):
        while self.sent < self.goal and len(self._unanswered) < self.window:
            payload = f"{self.sent} {os.urandom(200).hex()}".encode()  # it must fill the log also if it is compressed
            packet_id = self.sent % 65_535 + 1
            options = {"qos": self.qos, "packet_id": packet_id, "retain": True}
            self._unanswered[packet_id] = packets.publish(self.topic, payload, dup=True, **options)
            self.sent += 1
            client.send(packets.publish(self.topic, payload, **options))

    def handle(self, client, first_byte, body):
        packet_id = int.from_bytes(body, "big")
        if first_byte == PUBREC:
            self._unanswered[packet_id] = packets.ack(PUBREL, packet_id)
            client.send(self._unanswered[packet_id])
        elif first_byte in (PUBACK, PUBCOMP):
            del self._unanswered[packet_id]
            self.written_at.add(self.visited[-1])


class RoamingSubscriber(Roamer):
    """Collects the numbers of each topic. Its session must have the subscription."""

    is_waiting = False

    def __init__(self, name, nodes, topic_filter="safe/#"):
        super().__init__(name, nodes)
        self.topic_filter = topic_filter
        self.numbers = {}
        self._unreleased = set()

    def resume(self, client):
        """Do nothing, because the broker resends."""

    def send_more(self, client):
        """Do nothing."""

    def handle(self, client, first_byte, body):
        if first_byte == PUBREL:
            packet_id = int.from_bytes(body, "big")
            self._unreleased.discard(packet_id)
            client.send(packets.ack(PUBCOMP, packet_id))
        elif first_byte >> 4 == 3:
            message = packets.parse_publish(first_byte, body)
            if message.qos == 1 or message.packet_id not in self._unreleased:
                self.numbers.setdefault(message.topic, []).append(number_in(message.payload))
            if message.qos == 2:
                self._unreleased.add(message.packet_id)
            client.send(packets.ack(PUBREC if message.qos == 2 else PUBACK, message.packet_id))
