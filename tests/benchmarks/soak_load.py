"""The clients of the soak test, in one thread: sensors that sleep, their operator, gateways and a collector."""

import random
import selectors
import socket
import struct
import time

from tests.harness import packets

GATEWAYS = 10
MAX_AWAKE = 500
MAX_UNACKNOWLEDGED = 5000  # of a publisher; a broker that is too slow then lowers the rate
PATIENCE_S = 60.0
TICK_S = 0.005
CONNACK, PUBLISH, PUBACK, SUBACK = 0x20, 0x30, 0x40, 0x90


class Peer:
    """A connection that acknowledges the messages that it gets, and counts the acknowledgements of its own."""

    def __init__(self, selector, port, hello, on_message=None):
        self.socket = socket.socket()
        self.socket.settimeout(PATIENCE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # Without TIME_WAIT, which would use up the ports of this address.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.connect(("127.0.0.1", port))
        self.socket.sendall(hello)
        self.began = time.monotonic()
        self.sent = self.acknowledged = 0
        self.has_session = self.is_subscribed = self.is_leaving = False
        self._on_message = on_message
        self._splitter = packets.PacketSplitter()
        self._selector = selector
        selector.register(self.socket, selectors.EVENT_READ, self)

    @property
    def has_capacity(self):
        return self.sent - self.acknowledged < MAX_UNACKNOWLEDGED

    def publish(self, topic, payload):
        self.socket.sendall(packets.publish(topic, payload, qos=1, packet_id=self.sent % 65_535 + 1))
        self.sent += 1

    def read(self):
        """Handle what has arrived; return False at the end of the connection."""
        data = self.socket.recv(65_536)
        if self.is_leaving:  # a command that comes now isn't acknowledged, so it must come again
            return bool(data)
        assert data, "the broker has closed a connection"
        answers = []
        for first_byte, body in self._splitter.feed(data):
            if first_byte == PUBACK:
                self.acknowledged += 1
            elif first_byte == CONNACK:
                assert body[1] == 0, f"connection refused with code {body[1]}"
                self.has_session = bool(body[0])
            elif first_byte == SUBACK:
                self.is_subscribed = True
            elif first_byte & 0xF0 == PUBLISH:
                message = packets.parse_publish(first_byte, body)
                self._on_message(self, message)
                answers.append(packets.ack(PUBACK, message.packet_id))
        if answers:
            self.socket.sendall(b"".join(answers))
        return True

    def close(self):
        self._selector.unregister(self.socket)
        self.socket.close()


class Fleet:
    """Sensors wake in turn, subscribe again, take their commands and leave. The commands of each are numbered."""

    def __init__(self, port, sensors):
        self.sent = [0] * sensors  # commands, by sensor
        self.arrived = 0  # commands, each counted once, and only in order
        self.repeated = 0
        self.lost_sessions = 0
        self.wakes = 0
        self.readings = 0
        self.collected = 0
        self.waits_s = []  # from connecting until a sensor has all its commands
        self._last = [0] * sensors  # the number of the last command that has arrived
        self._has_session = [False] * sensors
        self._awake = {}  # the number of each sensor, by connection
        self._gateways = []
        self._operator = None
        self._port = port
        self._random = random.Random(1)
        self._selector = selectors.DefaultSelector()

    @property
    def waiting(self):
        """The sensors that lack a command."""
        return [sensor for sensor, count in enumerate(self.sent) if self._last[sensor] < count]

    def connect(self):
        """Connect the clients that stay online."""
        hello = packets.connect("collector", keep_alive=0) + packets.subscribe(1, ("highway/+/telemetry", 1))
        collector = Peer(self._selector, self._port, hello, self._on_reading)
        hellos = [packets.connect(f"publisher-{number}", keep_alive=0) for number in range(GATEWAYS + 1)]
        self._operator, *self._gateways = [Peer(self._selector, self._port, hello) for hello in hellos]
        self._poll_until(lambda: collector.is_subscribed)

    def disconnect(self):
        for key in list(self._selector.get_map().values()):
            key.data.close()
        self._awake.clear()

    def close(self):
        self.disconnect()
        self._selector.close()

    def visit(self, sensors):
        """Wake these sensors as fast as the broker serves them."""
        for sensor in sensors:
            self._poll_until(lambda: len(self._awake) < MAX_AWAKE)
            self._wake(sensor)
        self._poll_until(lambda: not self._awake)

    def run(self, seconds, wakes, commands, readings):
        """Keep up these rates a second, and make up for delays. Yield ten times a second, for measurements."""
        rates = {self._wake_next: wakes, self.send_command: commands, self._send_reading: readings}
        done = dict.fromkeys(rates, 0)
        began, elapsed, next_yield = time.monotonic(), 0, 0
        while elapsed < seconds:
            time.sleep(TICK_S)
            self._poll(0)
            elapsed = min(time.monotonic() - began, seconds)
            for action, rate in rates.items():
                while done[action] < int(elapsed * rate) and action():
                    done[action] += 1
            if elapsed >= next_yield:
                next_yield = elapsed + 0.1
                yield

    def settle(self):
        """Wait until the broker has acknowledged all commands, and the collector has all readings."""
        self._poll_until(lambda: self._operator.acknowledged == self._operator.sent and self.collected >= self.readings)

    def send_command(self):
        if not self._operator.has_capacity:
            return False
        sensor = self._random.randrange(len(self.sent))
        self.sent[sensor] += 1
        self._operator.publish(b"highway/sensor-%d/control/limit" % sensor, b"%d %d" % (sensor, self.sent[sensor]))
        return True

    def _send_reading(self):
        gateway = self._gateways[self.readings % GATEWAYS]
        if not gateway.has_capacity:
            return False
        payload = b'{"speed_kmh":%.1f,"count":%d}' % (self._random.uniform(40, 140), self._random.getrandbits(32))
        gateway.publish(b"highway/sensor-%d/telemetry" % (self.readings % len(self.sent)), payload)
        self.readings += 1
        return True

    def _wake_next(self):
        sensor = self.wakes % len(self.sent)
        if len(self._awake) >= MAX_AWAKE or sensor in self._awake.values():
            return False
        self._wake(sensor)
        self.wakes += 1
        return True

    def _wake(self, sensor):
        hello = packets.connect(b"sensor-%d" % sensor, clean=False)
        hello += packets.subscribe(1, (b"highway/sensor-%d/control/#" % sensor, 1))
        self._awake[Peer(self._selector, self._port, hello, self._on_command)] = sensor

    def _on_reading(self, _peer, _message):
        self.collected += 1

    def _on_command(self, peer, message):
        sensor, number = map(int, message.payload.split())
        assert sensor == self._awake[peer], "a sensor got the command of another one"
        if number > self._last[sensor]:
            self._last[sensor] = number
            self.arrived += 1
        else:
            self.repeated += 1

    def _poll_until(self, condition):
        deadline = time.monotonic() + 2 * PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline, "an answer of the broker, or a reading, is missing"
            self._poll(TICK_S)

    def _poll(self, timeout):
        for key, _ in self._selector.select(timeout):
            peer, sensor = key.data, self._awake.get(key.data)
            if not peer.read():
                del self._awake[peer]
                peer.close()
            elif sensor is not None and peer.is_subscribed and self._last[sensor] == self.sent[sensor]:
                self._leave(peer)
        oldest = next(iter(self._awake), None)
        if oldest is not None and time.monotonic() - oldest.began > PATIENCE_S:
            self._leave(oldest)

    def _leave(self, peer):
        if peer.is_leaving:
            return
        sensor = self._awake[peer]
        self.lost_sessions += self._has_session[sensor] and not peer.has_session
        self._has_session[sensor] = True
        self.waits_s.append(time.monotonic() - peer.began)
        peer.is_leaving = True
        peer.socket.sendall(packets.DISCONNECT)
