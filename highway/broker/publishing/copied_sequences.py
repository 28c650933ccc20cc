"""Notice clients whose messages are dropped because they carry another message's `producer` and `sequence`.

A relay such as Node-RED passes a reading's user properties on with the command that it derives from the reading. The
command then counts as a duplicate. A real duplicate has the topic of the stored message, so the topics of the latest
numbered messages are remembered, as hashes and only in memory.
"""

from typing import NamedTuple

from highway.storage import Times

from .requests import Requests

# Each of two generations holds this many messages, in 3 MB. A relay normally answers within a few messages.
_GENERATION = 32_768
MAX_CLIENTS = 20
RECENT_MS = 60 * 60 * 1000  # a client is listed for this long after its last dropped message


class Copier(NamedTuple):
    """The dropped messages of one client."""

    messages: int
    topic: str  # of the last one
    last_ms: int  # commit time


class CopiedSequences:
    """The topics of the latest numbered messages, and the clients that have reused their numbers on other topics."""

    def __init__(self, time: Times) -> None:
        self._time = time
        self._topics: dict[int, int] = {}
        self._older_topics: dict[int, int] = {}
        self._clients: dict[str, Copier] = {}  # the most recent last

    def note_stored(self, log: str, requests: Requests, topic_name: bytes) -> None:
        if len(self._topics) >= _GENERATION:
            self._older_topics, self._topics = self._topics, {}
        self._topics[hash((log, requests.producer, requests.sequence))] = hash(topic_name)

    def note_dropped(self, log: str, requests: Requests, topic_name: bytes, client_id: str) -> None:
        key = hash((log, requests.producer, requests.sequence))
        stored_topic = self._topics.get(key, self._older_topics.get(key))
        if stored_topic is None or stored_topic == hash(topic_name):
            return
        earlier = self._clients.pop(client_id, None)
        messages = 1 if earlier is None else earlier.messages + 1
        self._clients[client_id] = Copier(messages, topic_name.decode(), self._time.now_ms())
        if len(self._clients) > MAX_CLIENTS:
            del self._clients[next(iter(self._clients))]

    def recent(self) -> dict[str, Copier]:
        """Return the clients that have lost a message in this way within RECENT_MS, by client id; "" is HTTP."""
        return {name: one for name, one in self._clients.items() if self._time.age_ms(one.last_ms) < RECENT_MS}
