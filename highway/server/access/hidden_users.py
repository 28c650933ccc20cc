"""Track the stored users that can't log in, because the main password file overrides them or isn't configured.

A user whose name that file has is also locked, so that deleting the line doesn't bring a leaked secret back.

The status needs these users every second, and there may be 100,000 stored users. The set is therefore updated
incrementally, and rebuilt only at a reload.

Owner: the event loop.
"""

from collections.abc import Iterable
from contextlib import suppress

from highway.broker.access.stored_users import StoredUsers, is_locked_in
from highway.broker.peers import Peers
from highway.config.access import AuthSettings
from highway.errors import StorageError
from highway.foundations.log_lines import counted
from highway.foundations.stored_keys import STORED_USER

_LOCKED_AT_ONCE = 50  # NATS servers limit the size of one change


class HiddenUsers:
    """The stored users that the current configuration prevents from logging in with their secrets."""

    def __init__(self, stored: StoredUsers, auth: AuthSettings, peers: Peers) -> None:
        self._stored = stored
        self.use_settings(auth)
        peers.follow(STORED_USER, lambda key: self.note_changed([key.removeprefix(STORED_USER).decode()]))

    def use_settings(self, auth: AuthSettings) -> None:
        """Find the hidden users, and lock those whose name the password file has."""
        self._auth = auth
        self._names = set(filter(auth.hides, self._stored.names()))
        self._locked = {name for name, record in self._stored.records() if is_locked_in(record)}
        to_lock = [] if auth.passwords is None else sorted(self._names - self._locked)
        with suppress(StorageError):  # the engine reports a failed disk, and the file still hides them
            for start in range(0, len(to_lock), _LOCKED_AT_ONCE):
                self._stored.lock(to_lock[start : start + _LOCKED_AT_ONCE])
        self._locked.update(to_lock)

    def note_changed(self, names: Iterable[str]) -> None:
        """Update the set after the stored users `names` may have been created, rotated or removed."""
        for name in names:
            if self._auth.hides(name) and name in self._stored:
                self._names.add(name)
            else:
                self._names.discard(name)
            if self._stored.is_locked(name):
                self._locked.add(name)
            else:
                self._locked.discard(name)

    def warning(self) -> str:
        """Return the warning about stored users that can't log in, or "" if there are none."""
        if self._names or not self._locked:
            return self._auth.hidden_users_warning(self._names)
        return (
            f"the secrets of {counted(len(self._locked), 'stored user')}, such as {next(iter(self._locked))!r}, are "
            "locked, because a password file has had the name; remove the user with `highway users rm --stored`, or "
            "unlock it with `highway users generate --stored --replace`, where --old-until keeps the old secret valid"
        )
