"""Track the stored users that can't log in, because the main password file overrides them or isn't configured.

The status needs these users every second, and there may be 100,000 stored users. The set is therefore updated
incrementally, and rebuilt only at a reload.

Owner: the event loop.
"""

from collections.abc import Iterable

from highway.broker.access.stored_users import StoredUsers
from highway.broker.peers import Peers
from highway.config.access import AuthSettings
from highway.foundations.stored_keys import STORED_USER


class HiddenUsers:
    """The stored users that the current configuration prevents from logging in with their secrets."""

    def __init__(self, stored: StoredUsers, auth: AuthSettings, peers: Peers) -> None:
        self._stored = stored
        self.use_settings(auth)
        peers.follow(STORED_USER, lambda key: self.note_changed([key.removeprefix(STORED_USER).decode()]))

    def use_settings(self, auth: AuthSettings) -> None:
        self._auth = auth
        self._names = set(filter(auth.hides, self._stored.names()))

    def note_changed(self, names: Iterable[str]) -> None:
        """Update the set after the stored users `names` may have been created or removed."""
        for name in names:
            if self._auth.hides(name) and name in self._stored:
                self._names.add(name)
            else:
                self._names.discard(name)

    def warning(self) -> str:
        """Return the warning about stored users that can't log in, or "" if there are none."""
        return self._auth.hidden_users_warning(self._names)
