"""The position of a bridge in the logs of other Highways. `highway.broker.extensions.bookmarks` describes the exchange.

    C/<bridge>      JSON: `_Stored`

Owner: the event loop.
"""

import json
import secrets
from dataclasses import asdict, dataclass, field

from highway.broker.core import Core
from highway.broker.extensions.bookmarks import VISIT, VISITED
from highway.foundations.stored_keys import BRIDGE_FETCHED
from highway.mqtt import Properties
from highway.storage import Durability

MAX_BROKERS = 8  # the bridge keeps the bookmarks of this many brokers
RECENT_VISITS = 3  # several visit ids are kept, because a broker may have accepted a visit whose response was lost


@dataclass(slots=True)
class _Stored:
    # Maps broker and filter to a bookmark; the most recently used broker is last.
    bookmarks: dict[str, dict[str, str]] = field(default_factory=dict)
    accepted: dict[str, str] = field(default_factory=dict)  # maps each broker to the last visit id that it confirmed
    recent: list[str] = field(default_factory=list)  # the latest visit ids, confirmed or not
    sessions_lost: int = 0  # counts the sessions that were lost without a bookmark to resume at
    sessions_noticed: int = 0  # the value of `sessions_lost` at the last `highway bridge retry`


class Bookmarks:
    """What one bridge remembers of the brokers whose messages it fetches. `broker` is always the name of a Highway."""

    def __init__(self, core: Core, bridge: str) -> None:
        self._core = core
        self._key = BRIDGE_FETCHED + bridge.encode()
        self._stored = _Stored(**json.loads(core.storage.meta.get(self._key) or b"{}"))
        # The unconfirmed visit id. It is never loaded from storage, because a cloned gateway must generate its own.
        self._visit = ""

    def _store(self) -> None:
        # No sync is needed. If a crash loses this write, the other broker resends messages, which are deduplicated.
        self._core.store([(self._key, json.dumps(asdict(self._stored)).encode())], Durability.FAST)

    def of(self, broker: str) -> dict[str, str]:
        """Return the bookmarks by filter."""
        return dict(self._stored.bookmarks.get(broker, {}))

    def set(self, broker: str, topic_filter: str, bookmark: str) -> None:
        """Store a bookmark. Call this only after all messages that preceded the bookmark are stored."""
        stored = self._stored
        stored.bookmarks[broker] = {**stored.bookmarks.pop(broker, {}), topic_filter: bookmark}
        for forgotten in list(stored.bookmarks)[:-MAX_BROKERS]:
            del stored.bookmarks[forgotten]
        self._store()

    def remove(self, broker: str, topic_filter: str) -> None:
        if self._stored.bookmarks.get(broker, {}).pop(topic_filter, None) is not None:
            self._store()

    # Visits: each use of the remote session has a random id, which reveals whether another client has used the session.

    def next_visit(self) -> str:
        """Return the id for the next use of the remote session. The id stays the same until a broker confirms it."""
        if not self._visit:
            self._visit = secrets.token_hex(6)
            self._stored.recent = [*self._stored.recent, self._visit][-RECENT_VISITS:]
            self._store()
        return self._visit

    def introduce(self, connect: Properties) -> None:
        """Add the visit ids to a CONNECT, so that a Highway can detect whether another client has used the session."""
        connect.add_user_property(VISIT, self.next_visit())
        for broker, bookmarks in self._stored.bookmarks.items():
            if bookmarks:
                names = dict.fromkeys([self._stored.accepted.get(broker, self._visit), *self._stored.recent])
                connect.add_user_property(VISITED, " ".join([broker, *names]))

    def visited(self, broker: str) -> None:
        """Record that a broker has confirmed the id from `next_visit`."""
        if self._visit:
            stored = self._stored
            stored.accepted = {name: visit for name, visit in stored.accepted.items() if name in stored.bookmarks}
            stored.accepted[broker], self._visit = self._visit, ""
            self._store()

    # Lost sessions. The number of messages that were queued in them is unknown.

    @property
    def sessions_lost(self) -> int:
        return self._stored.sessions_lost

    @property
    def has_unnoticed_loss(self) -> bool:
        return self._stored.sessions_lost > self._stored.sessions_noticed

    def count_lost_session(self) -> None:
        self._stored.sessions_lost += 1
        self._store()

    def notice_losses(self) -> None:
        """Record that the operator knows of the lost sessions."""
        if self.has_unnoticed_loss:
            self._stored.sessions_noticed = self._stored.sessions_lost
            self._store()
