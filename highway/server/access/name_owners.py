"""Notice when a user name passes to a new owner, and end what waits for the former owner before the new one logs in.

A name that was removed, and returns with another password hash or as a stored user, has a new owner. A line that returns
unchanged keeps its messages, and so does a new password of a name that has never left. A file that loses all of
several users at once is lost or still being written, so their names haven't left.

    0/<first two digits of a name's digest>    JSON: an `_Owner` for each such digest

The record is part of the stored state, so it covers edits of a stopped broker, and the first node of a cluster that
sees a new owner acts for all nodes. A removed name stays in the record, because commands for it may arrive at any time.

Owner: the event loop. A thread compares the files with the record.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from pydantic_core import from_json, to_json

from highway.broker import Broker
from highway.broker.access.synced_keys import SyncedKeys
from highway.config.access import AuthSettings
from highway.config.auth.passwords import short_digest
from highway.errors import StorageError
from highway.foundations.stored_keys import NAME_OWNERS
from highway.foundations.turns import in_turns

from .removed_users import clear_names

logger = logging.getLogger("highway.server")

_KEY_DIGITS = 2  # 256 keys: with a key for each name, a fleet's first start would store 100,000


class _Owner(NamedTuple):
    """What is known about the last owner of a name. A stored user has no record until its removal."""

    hashes: Collection[str] = ()  # the digests of its hashes in all password files; they reveal no salt
    removals: Collection[str] = ()  # the notes of `highway users rm` that a broker has seen for the name
    has_left: bool = True
    file: str = ""  # the digest of the configuration key of a password file that has the name


type _Changes = Mapping[str, _Owner | None]  # by the digest of a name; None deletes its record


async def follow_files(broker: Broker, auth: AuthSettings) -> None:
    """Record the users of the password files. Call this before `auth` lets anybody log in. Raises HighwayError."""
    stored = [value for _, value in broker.core.storage.meta.items(NAME_OWNERS)]
    changes, passed_on = await asyncio.to_thread(_compare, stored, auth, set(broker.core.stored_users.names()))
    await _hand_over(broker, auth, passed_on)
    await _store(broker, changes)


async def note_removed(broker: Broker, users: Iterable[str]) -> None:
    """Record that stored users are about to be removed. No password file may have their names."""
    await _store(broker, {short_digest(user): _Owner() async for user in in_turns(users)})


async def free_names(broker: Broker, auth: AuthSettings, users: Iterable[str]) -> None:
    """Prepare names for new stored users. No password file may have these names. Raises HighwayError."""
    keys = SyncedKeys(broker.core.storage, NAME_OWNERS)
    digests = {user: short_digest(user) async for user in in_turns(users)}
    known = [user async for user, one in in_turns(digests.items()) if one.encode() in (keys.get(_key_of(one)) or b"")]
    await _hand_over(broker, auth, known)
    await _store(broker, {digests[user]: None for user in known})


def _compare(stored: Iterable[bytes], auth: AuthSettings, stored_users: Iterable[str]) -> tuple[_Changes, list[str]]:
    """Return the changes of the record, and the names that have a new owner."""
    owners = {digest: _Owner(*row) for value in stored for digest, row in from_json(value).items()}
    files = auth.password_files.values()
    changes: dict[str, _Owner | None] = {}
    passed_on = []
    homes = {short_digest(key): file for key, file in auth.password_files.items()}
    for user, home in {user: home for home, file in homes.items() for user in file.hashes}.items():
        digest = short_digest(user)
        hashes = {short_digest(file.hashes[user]) for file in files if user in file.hashes}
        removals = {file.removals[digest] for file in files if digest in file.removals}
        former = owners.pop(digest, None)
        if former is not None:
            was_removed = former.has_left or not removals.issubset(former.removals)
            if was_removed and hashes.isdisjoint(former.hashes):
                passed_on.append(user)
            removals.update(former.removals)  # another node's file may still lack a note
        if (owner := _Owner(sorted(hashes), sorted(removals), has_left=False, file=home)) != former:
            changes[digest] = owner
    if missing := {digest: former for digest, former in owners.items() if not former.has_left}:
        staying = set(map(short_digest, stored_users))
        losses = Counter(one.file for one in missing.values())
        lost = {home for home, file in homes.items() if losses[home] > 1 and not (file.hashes or file.removals)}
        for digest, one in missing.items():
            if digest in staying:
                changes[digest] = None
            elif one.file not in lost:
                changes[digest] = one._replace(has_left=True)
    return changes, passed_on


async def _hand_over(broker: Broker, auth: AuthSettings, users: list[str]) -> None:
    if users:
        dropped = await clear_names(broker, auth, users)
        event = "removed user names have new owners, so their sessions and commands have ended"
        logger.warning("%s: names=%d first=%r dropped=%d", event, len(users), min(users), dropped.messages)


def _key_of(digest: str) -> str:
    return digest[:_KEY_DIGITS]


async def _store(broker: Broker, changes: _Changes) -> None:
    keys = SyncedKeys(broker.core.storage, NAME_OWNERS)
    by_key: defaultdict[str, dict[str, _Owner | None]] = defaultdict(dict)
    async for digest, owner in in_turns(changes.items()):
        by_key[_key_of(digest)][digest] = owner
    async for key, changed in in_turns(by_key.items()):
        rows = {digest: row for digest, row in (from_json(keys.get(key) or b"{}") | changed).items() if row is not None}
        with suppress(StorageError):  # the engine reports a failed disk, and the next start compares again
            keys.put({key: to_json(rows) if rows else None})
