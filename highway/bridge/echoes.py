"""Recognise the messages that a third-party broker sends back to a plain gateway, because it ignores No Local.

Such a message has no tag, and so looks like one of another gateway. Only the latest messages are remembered, and only
in memory: a later echo is stored a second time, but is not sent again.

Owner: the event loop.
"""

# Each of two generations holds this many hashes, in 1 MB. An echo normally comes before the message's acknowledgement.
_GENERATION = 16_384


class Echoes:
    """The latest messages that a bridge has sent on topics that it also fetches."""

    def __init__(self) -> None:
        self._newer: set[int] = set()
        self._older: set[int] = set()

    def expect(self, remote_name: bytes, original_ms: int, payload: bytes) -> None:
        if len(self._newer) >= _GENERATION:
            self._older, self._newer = self._newer, set()
        self._newer.add(hash((remote_name, original_ms, payload)))

    def has(self, remote_name: bytes, original_ms: int, payload: bytes) -> bool:
        key = hash((remote_name, original_ms, payload))
        return key in self._newer or key in self._older
