"""The operator's own MQTT client, which writes what visitors try to read, and sees what they write."""

import secrets
import socket

from tests.harness.raw_client5 import RawClient5

RULES = (
    {"allow": ["publish", "subscribe", "replay"], "listener": "office", "topic": "#"},
    {"allow": ["publish", "subscribe", "replay"], "topic": "+/+/marks/#"},
)


def new_payload():
    return secrets.token_hex(8).encode()


class Office:
    """A client of the first node. Its session keeps what is written during a restart."""

    def __init__(self, site):
        self._node = site.nodes[0]
        self.seen = set()
        self.connect(clean_start=True)
        assert self._client.subscribe(("written/#", 1)) == [1]

    def connect(self, *, clean_start=False):
        connection = socket.socket(socket.AF_UNIX)
        self._client = RawClient5(connection)
        connection.connect(str(self._node.office_socket))
        self._client.login("office", clean_start=clean_start, keep_alive=0, session_expiry_interval=3600)

    def publish(self, topic, *, retain=False):
        """Publish a payload that was never seen before, and return it."""
        payload = new_payload()
        assert self._client.publish(topic, payload, retain=retain) < 0x80
        return payload

    def store(self, topic):
        """Publish a retained message on a topic under `written/`, and return its payload and offset."""
        payload = self.publish(topic, retain=True)
        self.wait_for(payload)
        replay = f"$log/-1/+/{topic}"
        assert self._client.subscribe((replay, 1)) == [1]
        while not (message := self._next()).topic.startswith("$log/"):
            pass
        self._client.unsubscribe(replay)
        return payload, int(message.topic.split("/")[2])

    def wait_for(self, payload):
        while payload not in self.seen:
            self._next()

    def _next(self):
        message = self._client.message()
        self.seen.add(message.payload)
        return message
