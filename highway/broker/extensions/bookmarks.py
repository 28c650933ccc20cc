"""Bookmarks let the bridge of a gateway own its position in the logs of this broker.

The bridge's session is only a cache of that position, because the session may end, or a copy of the gateway may use it.
So a SUBACK carries a bookmark. The gateway stores the bookmark, and sends it with a later SUBSCRIBE to continue at that
position. The exchange uses user properties:

    CONNECT     bridge-visit: <name>                    a random name for this use of the session
                bridge-visited: <broker> <name> ...     once for each broker that the gateway has bookmarks of: the names
                                                        under which it may have used the session last
    SUBSCRIBE   bridge-visit: <name>                    a new name, so that a backup of the gateway doesn't know it
                bridge-bookmark: <bookmark>             any number, also of other filters that overlap this one
    SUBACK      bridge-bookmark: <bookmark>             every message of the filter below it was sent before this packet
                bridge-bookmark-refused: 1              one of those in the SUBSCRIBE is not from this broker, belongs to another user,
                                                        or is too old to tell what was deleted since

If the gateway doesn't know the session's last visit name, the broker replaces the session with a new one. A bookmark is
signed, because it gives access to past messages without the `replay` permission. Like a session, a bookmark serves only
its owner, covers only what the owner had subscribed to, and needs the `subscribe` permission. Retained messages that
were sent before the bookmark aren't sent again. The signing secret is stored under `T/`.
"""

import hmac
import json
from typing import NamedTuple

from highway.mqtt import Properties

VISIT = "bridge-visit"
VISITED = "bridge-visited"
BOOKMARK = "bridge-bookmark"
REFUSED = "bridge-bookmark-refused"

MAX_VISIT_CHARS = 32
MAX_BOOKMARK_CHARS = 60_000  # a bookmark must fit into one user property; this allows about 2,500 logs
_SIGNATURE_CHARS = 32
_LOG_CHARS = 12


class Bookmark(NamedTuple):
    """The position of one subscription."""

    topic_filter: str
    time_ms: int  # when the bookmark was created, on the commit clock
    generations: list[str]  # the broker's most recent generations when the bookmark was created, the oldest first
    offsets: dict[str, int]  # keyed by the log's `Signer.alias`; unlisted logs have had no matching message
    owner: str | None  # the user that owns the session
    has_retained: bool  # whether the subscription's initial retained messages were sent before this bookmark


def values_of(properties: Properties, name: str) -> list[str]:
    """Return the values of all user properties with a name."""
    return [value for other, value in properties.user_properties if other == name]


def follows_retained(text: str) -> bool:
    """Return `has_retained` of a bookmark that another broker has written; False for any other text."""
    try:
        return Bookmark(*json.loads(text[_SIGNATURE_CHARS:])).has_retained is True
    except ValueError, TypeError:
        return False


class Signer:
    """Encodes bookmarks as signed text, and verifies and decodes that text."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret

    def _digest(self, purpose: bytes, text: str) -> str:
        return hmac.digest(self._secret, purpose + text.encode(), "sha256").hex()

    def alias(self, log: str) -> str:
        """Return an opaque alias for a log, because the real name may contain a topic that the client must not see."""
        return self._digest(b"log ", log)[:_LOG_CHARS]

    def write(self, bookmark: Bookmark) -> str:
        content = json.dumps(bookmark, separators=(",", ":"))
        return self._digest(b"position ", content)[:_SIGNATURE_CHARS] + content

    def read(self, text: str) -> Bookmark | None:
        """Return the bookmark that `write` has written; None for any other text."""
        signature, content = text[:_SIGNATURE_CHARS], text[_SIGNATURE_CHARS:]
        expected = self._digest(b"position ", content)[:_SIGNATURE_CHARS]
        return Bookmark(*json.loads(content)) if hmac.compare_digest(signature.encode(), expected.encode()) else None
