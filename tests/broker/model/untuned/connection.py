"""The connection of a client that acknowledges a message only when it has handled it."""

from tests.broker.model.site.connection import Connection
from tests.broker.model.subscriber import PUBACK, PUBCOMP, PUBREC
from tests.harness import packets

NEVER_EXPIRES = 0xFFFF_FFFF


class HandlingConnection(Connection):
    def encode(self, message, **properties):
        if message.qos:
            return super().encode(message, **properties)
        return self.codec.publish(message.topic, message.payload, **properties)

    def handle(self, count=None):
        """Handle and acknowledge `count` messages, or all that come until the broker rests. Return their packets."""
        handled = []
        while self._wait_for_packets() and len(handled) != count:
            ready = len(self._unread) if count is None else count - len(handled)
            batch, self._unread = self._unread[:ready], self._unread[ready:]
            self.send(*(packets.ack(PUBACK if one.qos == 1 else PUBREC, one.packet_id) for one in batch if one.qos))
            handled += batch
        return handled

    def _wait_for_packets(self):
        """Let the broker rest, complete the QoS 2 exchanges, and return whether a message waits to be handled."""
        while self.is_open:
            self._site.settle()
            self._take()
            completions = [answer for answer in self._unacknowledged if answer[0] == PUBCOMP]
            self._unacknowledged = []
            if not completions:
                return bool(self._unread)
            self.send(*completions)
        return False

    def unhandled(self):
        """Return the packets of the messages that are on the wire, or in the client's hands."""
        self._take()
        return self._unread

    def lose(self):
        """End the connection without a DISCONNECT, and return `unhandled`."""
        self.close()
        return self.unhandled()


def join(site, name, client):
    """Connect, and subscribe as most programs do at each connect."""
    if client.version == 5:
        expiry_s = NEVER_EXPIRES * client.is_persistent
        connection = site.connect(name, 5, clean_start=not client.is_persistent, session_expiry_interval=expiry_s)
    else:
        connection = site.connect(name, 4, clean=not client.is_persistent)
    assert connection.subscribe((client.topic_filter, client.qos)), f"refused: {name}"
    return connection
