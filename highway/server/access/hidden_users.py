"""The stored users that the configuration keeps from logging in.

The status asks for them every second, and there may be 100,000 users. So only a reload looks at all of them.

Owner: the event loop.
"""

from collections.abc import Iterable

from highway.broker.access.stored_users import StoredUsers
from highway.broker.peers import Peers
from highway.config.access import AuthSettings
from highway.stored_keys import STORED_USER


class HiddenUsers:
    """The stored users whose secrets don't work at this broker, under the settings in force."""

    def __init__(self, stored: StoredUsers, auth: AuthSettings, peers: Peers) -> None:
        self._stored = stored
        self.use_settings(auth)
        peers.follow(STORED_USER, lambda key: self.note_changed([key.removeprefix(STORED_USER).decode()]))

    def use_settings(self, auth: AuthSettings) -> None:
        self._auth = auth
        self._names = set(filter(auth.hides, self._stored.names()))

    def note_changed(self, names: Iterable[str]) -> None:
        """Look again at users that may have been made or removed."""
        for name in names:
            if self._auth.hides(name) and name in self._stored:
                self._names.add(name)
            else:
                self._names.discard(name)

    def warning(self) -> str:
        """Return what to tell the operator; "" if no user is hidden."""
        return self._auth.hidden_users_warning(self._names)
