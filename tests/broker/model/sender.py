"""A controller with MQTT 3. It can't get an error code, and after a close it resends all that wasn't acknowledged."""

from tests.broker.model import fleet
from tests.broker.model.subscriber import PUBACK
from tests.harness import packets


class Sender:
    def __init__(self, ledger, note_stored):
        self._ledger = ledger
        self._note_stored = note_stored
        self.peer = None
        self.is_refused = False  # so the broker closes the connection
        self._unacknowledged = {}  # the stored messages, by packet id
        self._unstored = []  # the topics of the others

    def send(self, topics):
        """Send the commands that are left over and some new ones, without waiting for an answer."""
        harness, commands = self._ledger.harness, self._ledger.commands
        self.peer = self.peer or harness.unsettled(packets.connect("controller"))
        self._unstored = [*self._unstored, *topics][-fleet.MAX_RESENT :]
        while self._unstored and not self.is_refused:
            (message,) = self._ledger.new_messages(self._unstored[:1], 1, retain=False)
            payload, room = b"%d" % message.number, commands.room_for(message)
            harness.places.pop(payload, None)
            self.peer.feed(packets.publish(message.topic, payload, qos=1, packet_id=message.number + 1))
            if payload in harness.places:
                del self._unstored[0]
                self._unacknowledged[message.number + 1] = message
                self._note_stored([message])
                commands.check_stored(message, room, is_waiting=payload in harness.waiting_commands())
            else:
                self._ledger.note("", f"refused a command on {message.topic}")
                self.is_refused = True
                commands.check_closed(message, room)

    def observe(self):
        if self.peer is None:
            return
        for first, body in self.peer.take():
            if first == PUBACK:
                self._unacknowledged.pop(int.from_bytes(body, "big")).is_acknowledged = True
        if self.peer.link.closed:
            assert self.is_refused, "disconnected: the controller, whose commands were all stored"
            for message in self._unacknowledged.values():
                raise AssertionError(f"stored twice: the controller will resend {message}, which wasn't acknowledged")
            self.peer, self.is_refused = None, False

    def broker_stops(self):
        """Give up the stored messages. A resend would be a new command."""
        self.peer, self.is_refused = None, False
        self._unacknowledged.clear()
