"""One connection of a device that asks for commands. It reads what the broker has written later, or never."""

from collections import deque

from tests.broker.model import fleet
from tests.broker.model.subscriber import CONNACK, PUBACK, SUBACK
from tests.harness import packets, packets5


class Device:
    def __init__(self, ledger, name, version, window, topic_filter, qos, client_id):
        """Connect, and subscribe to the broadcasts and the commands without waiting for the CONNACK."""
        self.ledger, self.name, self._filter = ledger, name, topic_filter
        self._codec = packets5 if version == 5 else packets
        self._is_clean = name != fleet.PERSISTENT_DEVICE
        self.got = set()  # the letters that were written on this connection
        self.unread = deque()
        self._unheard = []  # the letters with QoS 0 after which the device has sent nothing
        self.is_answered = self._is_granted = False
        self.is_dead = False  # the connection is open, but the device has forgotten it
        self._is_awake = True  # until the broker has sent what was waiting at the SUBSCRIBE
        if self._is_clean or ledger.harness.mailbox_qos > qos:
            ledger.commands.limit_resends(name)
        if version == 5:
            asked = {"session_expiry_interval": 0 if self._is_clean else 10**6, "receive_maximum": window}
            connect = packets5.connect(client_id, clean_start=self._is_clean, username=name, **asked)
        else:
            connect = packets.connect(client_id, clean=self._is_clean, username=name)
        subscribe = self._codec.subscribe(1, *((one, qos) for one in (*fleet.BROADCASTS, topic_filter)))
        self.peer = ledger.harness.unsettled(connect + subscribe)
        self.peer.link.slow_bytes = ledger.harness.slow_link_bytes

    def is_denied(self, name):
        return all(access.denies(self.name, "subscribe", name) for access in self.ledger.accesses)

    def may_get(self, topic):
        is_denied = any(self.ledger.accesses[0].denies(self.name, "subscribe", name) for name in (self._filter, topic))
        return (self._is_granted or not self.is_answered) and fleet.matches(self._filter, topic) and not is_denied

    def observe(self, data):
        for first, body in packets.PacketSplitter().feed(data):
            if first == CONNACK:
                assert body[1] == 0, f"refused: {self.name}"
            elif first == SUBACK:
                self.is_answered, self._is_granted = True, body[-1] < 0x80
            elif first >> 4 == 3:
                self._written(self._codec.parse_publish(first, body))
        self.ledger.commands.note_blocked(self)

    def _written(self, packet):
        commands, message = self.ledger.commands, self.ledger.published[int(packet.payload)]
        who = self.name + " (dead)" * self.is_dead
        self.ledger.note(who, f"{message.number} {packet.topic} qos={packet.qos} id={packet.packet_id}")
        assert packet.topic == message.topic, f"wrong topic: {self.name} got {message} on {packet.topic}"
        assert self.is_answered or not self._is_clean, f"early: {self.name} got {message} before its SUBACK"
        if message.topic in fleet.BROADCASTS:
            commands.check_place(self, message)
            self.unread.append((packet, None))
        elif letter := commands.check_sent(self, message):
            self._command_written(packet, letter)
        else:
            self.unread.append((packet, None))

    def _command_written(self, packet, letter):
        is_raised = self.ledger.harness.mailbox_qos == 1
        assert is_raised <= packet.qos < 2, f"wrong QoS: {self.name} got {letter} with QoS {packet.qos}"
        self.ledger.commands.sent(letter, is_awake=self._is_awake)
        self.got.add(letter)
        self.unread.append((packet, letter))
        if not packet.qos:
            self._unheard.append(letter)
            if self._is_awake:
                letter.outcomes.add("sent")

    def broker_rests(self):
        self._is_awake &= not self.is_answered or self._may_be_due()

    def _may_be_due(self):
        own = [letter for letter in self.ledger.commands.letters.values() if letter.device == self.name]
        return any(letter.may_wait and letter not in self.got and self.may_get(letter.message.topic) for letter in own)

    def read(self, count, *, refuses=False):
        """Acknowledge the next messages. `refuses` applies only to MQTT 5."""
        code = 0x80 if refuses and self._codec is packets5 else 0
        for _ in range(min(count, len(self.unread))):
            packet, letter = self.unread.popleft()
            if packet.qos == 1:
                self.say(packets5.ack(PUBACK, packet.packet_id, code))
                if letter:
                    self.ledger.commands.ended(letter, "refused" if code else "acknowledged")

    def say(self, data):
        self.ledger.judge()
        for letter in self._unheard:
            self.ledger.commands.ended(letter, "sent")
        self._unheard.clear()
        self.peer.feed(data)
