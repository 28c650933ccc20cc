"""Publishers and subscribers that reconnect and resend as client libraries do, and record all that they see."""

from functools import partial

from tests.harness import packets, packets5
from tests.harness.impatient_devices import Attempt
from tests.harness.raw_client import CONNACK, PUBACK, PUBCOMP, PUBLISH, PUBREC, SUBACK
from tests.server.storms.outage_history import NEVER, Arrival, Connection, Message, Request, Sending
from tests.server.storms.outage_site import send_tcp_ack

V31, V311, V5 = 3, 4, 5
PINGRESP = 0xD0
READINGS = "+/readings/+"
_LOGIN_PATIENCE_S = 10


class Device:
    """Stays connected, and pings. While `is_active`, it also works, and sometimes leaves."""

    def __init__(self, site, chance, client_id, version, *, is_persistent):
        self.client_id = client_id
        self.is_active = True
        self._site = site
        self._history = site.history
        self._now = site.loop.time
        self._chance = chance
        self._version = version
        self._is_persistent = is_persistent
        self._leaves = chance.choice([0, 0.02, 0.06])  # the probability for each step
        self._connection = None
        self._attempts = []
        self._timer = site.loop.call_later(chance.uniform(0, 2), self._step)

    def close(self):
        self._timer.cancel()
        for attempt in self._attempts:
            attempt.close()

    def _step(self):
        pause_s = self._chance.uniform(0.3, 1.7) if self.is_active else 2
        self._timer = self._site.loop.call_later(pause_s, self._step)
        connection = self._connection
        if connection is None:
            self._connect()
        elif connection.accepted_at == NEVER:
            if self._now() > connection.opened_at + _LOGIN_PATIENCE_S:
                self._leave()
        else:
            self._work()
            if self.is_active and self._chance.random() < self._leaves:
                self._leave()
            else:
                connection.pings.append(Request(self._now()))
                self._send(packets.PINGREQ)

    def _connect(self):
        if self._site.endpoint is None:
            return
        number = len(self._history.connections)
        self._connection = connection = Connection(self.client_id, number, self._version, self._now())
        self._history.connections.append(connection)
        attempt = _Attempt(self._site.loop, self._site.endpoint, self._connect_packet(), on_packet=self._receive)
        attempt.on_close = partial(self._end, "closed by the broker")
        self._attempts.append(attempt)
        self._site.database.connections[attempt.port] = connection
        self._note(f"connects with MQTT {('3.1', '3.1.1', '5')[self._version - V31]}")

    def _connect_packet(self):
        will = f"{self.client_id}/will", f"will@{self._connection.number}".encode(), 1, False
        fields = {"username": self.client_id, "password": b"right", "will": will, "keep_alive": 60}
        if self._version == V5:
            fields["session_expiry_interval"] = 3600 if self._is_persistent else 0
            return packets5.connect(self.client_id, clean_start=not self._is_persistent, **fields)
        packet = packets.connect(self.client_id, clean=not self._is_persistent, **fields)
        if self._version == V31:
            return packets.packet(0x10, packets.text("MQIsdp") + b"\3" + packet.partition(b"MQTT\4")[2])
        return packet

    def _leave(self):
        attempt = self._attempts[-1]
        if self._connection.accepted_at < NEVER and self._chance.random() < 0.5:
            self._send(packets.DISCONNECT)
            attempt.close()
            self._end("DISCONNECT")
        else:
            self._chance.choice([attempt.close, attempt.vanish])()
            self._end("lost")
        self._timer.cancel()
        self._timer = self._site.loop.call_later(self._chance.choice([0.3, 2, 8]), self._step)

    def _end(self, ending):
        self._note(ending)
        self._connection.ending = ending
        self._connection.ended_at = self._now()
        self._connection = None

    def _receive(self, attempt):
        first_byte, body = attempt.received[-1]
        if first_byte == CONNACK:
            self._note(f"gets CONNACK {body[1]:#x}")
            if not body[1]:
                self._connection.accepted_at = self._now()
                self._connection.has_session = bool(body[0])
                self._resume()
        elif first_byte == PINGRESP:
            next(ping for ping in self._connection.pings if ping.answered_at == NEVER).answered_at = self._now()
        else:
            self._take(first_byte, body)

    def _send(self, data):
        attempt = self._attempts[-1]
        self._site.send_tcp_ack_to(attempt.port)
        attempt.send(data)

    def _note(self, text, topic=""):
        self._history.note(self._now(), f"{self.client_id}@{self._connection.number} {text}", self.client_id, topic)


class _Attempt(Attempt):
    on_close = None

    @property
    def port(self):
        return self._socket.getsockname()[1]

    def _take_plain(self, data):
        send_tcp_ack(self._socket.fileno())
        super()._take_plain(data)

    def _closed_by_broker(self):
        super()._closed_by_broker()
        self.on_close()


class Publisher(Device):
    """Publishes on several topics, as far as its window of unacknowledged messages allows."""

    def __init__(self, site, chance, client_id, version):
        super().__init__(site, chance, client_id, version, is_persistent=chance.random() < 0.7)
        self.topics = [f"{client_id}/readings/{letter}" for letter in "abc"[: chance.randint(2, 3)]]
        self._levels = {topic: chance.choice([[0], [1], [1], [2], [0, 1, 2]]) for topic in self.topics}  # of QoS
        self._window = chance.choice([10, 20])
        self._size = chance.choice([10, 10, 10, 10, 5000])
        self._is_numbered = version == V5 and chance.random() < 0.4
        self._count = 0
        self._inflight = {}  # by packet id, which is the message's number

    def _work(self):
        for _ in range(self._chance.choice([1, 1, 1, 2, 6])):
            self.measure()

    def measure(self):
        """Publish a new message, if that is possible now."""
        if not self.is_active or self._connection is None or self._connection.accepted_at == NEVER:
            return
        topic = self._chance.choice(self.topics)
        qos = self._chance.choice(self._levels[topic])
        if qos and len(self._inflight) >= self._window:
            return
        self._count += 1
        message = Message(topic, self._count, qos, self._size, self._is_numbered)
        self._history.messages.append(message)
        if qos:
            self._inflight[message.number] = message
        self._publish(message)

    def _resume(self):
        for message in self._inflight.values():
            if message.answered_at == NEVER:
                self._publish(message)
            else:
                self._send(packets.ack(0x62, message.number))

    def _publish(self, message):
        sending = Sending(message, self._connection, self._now())
        fields = {"qos": message.qos, "packet_id": message.number, "dup": bool(message.sendings)}
        if message.is_numbered:
            fields["user_property"] = [("highway-producer", self.client_id), ("highway-sequence", str(message.number))]
        message.sendings.append(sending)
        self._connection.sent.append(sending)
        kind = "numbered " if message.is_numbered else ""
        self._note(f"sends {kind}{message.topic} {sending.label}, QoS {message.qos}", message.topic)
        codec = packets5 if self._version == V5 else packets
        self._send(codec.publish(message.topic, sending.label.ljust(message.size).encode(), **fields))

    def _take(self, first_byte, body):
        if first_byte not in (PUBACK, PUBREC, PUBCOMP):
            return
        ack = packets5.parse_ack(first_byte, body)
        message = self._inflight[ack.packet_id]
        if first_byte != PUBCOMP:
            message.answered_at = self._now()
            message.is_refused = ack.reason_code >= 0x80
            self._note(f"gets {'a refusal' if message.is_refused else 'an ack'} of {message.number}", message.topic)
        if first_byte == PUBREC and not message.is_refused:
            self._send(packets.ack(0x62, message.number))
        else:
            del self._inflight[message.number]


class Subscriber(Device):
    """Subscribes to all readings with QoS 1, until its persistent session has the subscription."""

    def __init__(self, site, chance, client_id, version):
        super().__init__(site, chance, client_id, version, is_persistent=True)
        self._codec = packets5 if version == V5 else packets
        self._is_subscribed = False

    def _work(self):
        requests = self._connection.subscribes
        if not self._is_subscribed and all(request.answered_at < NEVER for request in requests):
            requests.append(Request(self._now()))
            self._note("subscribes")
            self._send(self._codec.subscribe(len(requests), (READINGS, 1)))

    def _resume(self):
        # A session ends if its user is gone, as after a reload without plugins.
        self._is_subscribed &= self._connection.has_session
        self._work()

    def _take(self, first_byte, body):
        if first_byte == SUBACK:
            request = self._connection.subscribes[-1]
            request.answered_at = self._now()
            request.is_granted = self._is_subscribed = body[-1] < 0x80
            self._note(f"gets SUBACK {body[-1]:#x}")
        elif first_byte & 0xF0 == PUBLISH:
            message = self._codec.parse_publish(first_byte, body)
            label = message.payload.decode().strip()
            self._connection.deliveries.append(Arrival(self._now(), message.topic, label))
            self._note(f"receives {message.topic} {label}{' again' if message.dup else ''}", message.topic)
            if message.qos:
                self._send(packets.ack(PUBACK, message.packet_id))
