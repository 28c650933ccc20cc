"""Checks passwords in a few threads, so that hashing never blocks the event loop.

A hash deliberately takes 40 ms of CPU time and 46 MiB of memory. The small thread pool bounds both costs, even if a
whole fleet reconnects or an attacker floods the broker with wrong passwords. The threads have a lower priority than the
event loop, and release the GIL while hashing.

Waiting logins are served round-robin by IP address, so that a flood from one address doesn't delay other addresses.
Within an address, every second turn goes to the oldest login, which prevents starvation. The remaining turns go
round-robin by user name, to each name's newest login. A name that wasn't queued yet goes first, so a device that shares
an attacker's address overtakes the names that the attacker has tried.

After a successful login, a fast digest of the password is cached, and that user needs no further slow hashes. Fast
hashes, such as those of generated secrets, are checked without a thread.

The password of a device that has given up is still hashed, once no login waits. Its next attempt then finds the cache.

Owner: the event loop; results arrive there.
"""

import asyncio
import contextlib
import hashlib
import hmac
import os
from collections import OrderedDict, deque
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from highway.broker.access.authentication import Login
from highway.config.auth.passwords import Passwords, hashed_part, is_fast, verify_password
from highway.foundations.process import lower_thread_priority

MAX_THREADS = 4
# A longer password isn't kept after its client has gone, because no connection limit would bound its memory.
_MAX_KEPT_PASSWORD_BYTES = 256


class _Check(NamedTuple):
    """A login whose password is to be checked."""

    login: Login
    user: str
    stored: str | None  # the user's hash; None for an unknown user
    is_correct: asyncio.Future[bool]  # cancelled if the result is no longer needed

    @property
    def queue_name(self) -> str:
        """The user name under which this check is queued. All unknown users share the name ""."""
        return "" if self.stored is None else self.user


class _Queue:
    """The pending password checks from one IP address."""

    def __init__(self) -> None:
        self._by_age: OrderedDict[_Check, None] = OrderedDict()
        # The pending checks by user name, in round-robin order.
        self._by_name: OrderedDict[str, deque[_Check]] = OrderedDict()
        self._is_turn_of_oldest = False

    def __len__(self) -> int:
        return len(self._by_age)

    def add(self, check: _Check) -> None:
        name = check.queue_name
        if name not in self._by_name:
            self._by_name[name] = deque()
            self._by_name.move_to_end(name, last=False)
        checks = self._by_name[name]
        while checks and checks[0].login.is_abandoned:
            abandoned = checks.popleft()
            abandoned.is_correct.cancel()
            del self._by_age[abandoned]
        checks.append(check)
        self._by_age[check] = None

    def take(self) -> _Check:
        if self._is_turn_of_oldest:
            name = next(iter(self._by_age)).queue_name
            check = self._by_name[name].popleft()
        else:
            name = next(iter(self._by_name))
            check = self._by_name[name].pop()
            self._by_name.move_to_end(name)
        self._is_turn_of_oldest = not self._is_turn_of_oldest
        del self._by_age[check]
        if not self._by_name[name]:
            del self._by_name[name]
        return check


class PasswordChecker:
    """Checks passwords against the password files of one configuration, and remembers the correct ones."""

    def __init__(
        self,
        passwords: Passwords | None,
        loop: asyncio.AbstractEventLoop,
        of_listeners: Mapping[str, Passwords] | None = None,
    ) -> None:
        """`of_listeners` maps listener names to their own password files. All other listeners use `passwords`."""
        self._passwords = passwords
        self._of_listeners = of_listeners or {}
        files = [file for file in (passwords, *self._of_listeners.values()) if file is not None]
        self._decoys = {file.path: file.decoy() for file in files}
        self._loop = loop
        threads = min(MAX_THREADS, max(1, (os.process_cpu_count() or 1) // 2))
        self._pool = ThreadPoolExecutor(threads, "passwords", initializer=lower_thread_priority)
        self._idle = threads
        self.is_closed = False
        # The pending checks by client IP address, in round-robin order.
        self._waiting: OrderedDict[str, _Queue] = OrderedDict()
        # `_correct` maps (user, stored hash) to a fast digest of the correct password, keyed with `_key`. This cache
        # saves 40 ms of hashing per device when a fleet reconnects after a network outage.
        self._key = os.urandom(32)
        self._correct: dict[tuple[str, str], bytes] = {}
        # Each known user's last unchecked password, by (user, stored hash). Idle threads check these.
        self._unchecked: dict[tuple[str, str | None], Login] = {}
        self._of_user: dict[str, dict[_Check, None]] = {}  # the unanswered checks, oldest first

    def continue_from(self, earlier: PasswordChecker) -> None:
        """Inherit the cache of correct passwords from the checker that a reload replaces.

        Call this before any check.
        """
        self._key, self._correct = earlier._key, earlier._correct

    def hash_of(self, user: str, listener: str) -> str | None:
        """Return the hash in the listener's password file; None for an unknown user."""
        file = self._of_listeners.get(listener, self._passwords)
        return None if file is None else file.hashes.get(user)

    def has_user(self, user: str, listener: str = "") -> bool:
        file = self._of_listeners.get(listener, self._passwords)
        return file is not None and user in file.hashes

    def is_correct(self, login: Login, user: str) -> bool | None:
        """Return whether the password is correct, or None if only a slow hash can tell."""
        file = self._of_listeners.get(login.listener, self._passwords)
        if file is None or user not in file.hashes:
            return None
        stored, password = file.hashes[user], login.password or b""
        if is_fast(stored):
            return verify_password(stored, password)
        correct = self._correct.get((user, stored))
        return None if correct is None else hmac.compare_digest(correct, self._digest(user, stored, password))

    def check(self, login: Login, user: str) -> asyncio.Future[bool]:
        """Queue a password check, and return a future that is True if the password is correct.

        For an unknown user, a decoy hash is checked, so that the timing doesn't reveal which users exist.
        """
        check = _Check(login, user, self.hash_of(user, login.listener), self._loop.create_future())
        if check.stored is not None and len(login.password or b"") <= _MAX_KEPT_PASSWORD_BYTES:
            self._unchecked[user, check.stored] = Login("", user, login.password, listener=login.listener)
        self._waiting.setdefault(login.peer.rpartition(":")[0], _Queue()).add(check)
        self._of_user.setdefault(user, {})[check] = None
        check.is_correct.add_done_callback(lambda _: self._forget(check))
        self._start_checks()
        return check.is_correct

    def _forget(self, check: _Check) -> None:
        del self._of_user[check.user][check]
        if not self._of_user[check.user]:
            del self._of_user[check.user]

    def _start_checks(self) -> None:
        """Give a check to every idle thread."""
        while self._idle and (self._waiting or self._unchecked):
            check = self._next()
            if check.login.is_abandoned or check.is_correct.done():
                check.is_correct.cancel()
                continue
            self._unchecked.pop((check.user, check.stored), None)
            correct = False if self.is_closed else self.is_correct(check.login, check.user)
            if correct is not None:  # another login may have cached this user's password while the check was queued
                check.is_correct.set_result(correct)
            else:
                self._idle -= 1
                self._pool.submit(self._hash, check, check.login.password or b"")

    def _next(self) -> _Check:
        if not self._waiting:
            (user, stored), login = self._unchecked.popitem()
            return _Check(login, user, stored, self._loop.create_future())
        address, queue = self._waiting.popitem(last=False)
        check = queue.take()
        if queue:
            self._waiting[address] = queue
        return check

    def _hash(self, check: _Check, password: bytes) -> None:
        file = self._of_listeners.get(check.login.listener, self._passwords)
        against = check.stored or ("" if file is None else self._decoys[file.path])
        correct = bool(against) and verify_password(against, password)
        with contextlib.suppress(RuntimeError):  # the event loop may already be closed
            self._loop.call_soon_threadsafe(self._hashed, check, password, correct and check.stored is not None)

    def _hashed(self, check: _Check, password: bytes, correct: bool) -> None:  # noqa: FBT001  a result, not a flag
        self._idle += 1
        if correct and check.stored is not None:
            self._correct[check.user, check.stored] = self._digest(check.user, check.stored, password)
            # Later logins now skip the queue, so answer the user's waiting logins first, in their order.
            for other in self._of_user.get(check.user, ()):
                if not other.is_correct.done() and self.is_correct(other.login, other.user):
                    other.is_correct.set_result(True)
        self._start_checks()
        if not check.is_correct.done():
            check.is_correct.set_result(correct)

    def _digest(self, user: str, stored: str, password: bytes) -> bytes:
        """Return the cache's digest. It covers what `stored` covers, so that the cache gives the same verdicts."""
        covered = user.encode() + b"\0" + hashed_part(stored, password)
        return hashlib.blake2b(covered, key=self._key, digest_size=32).digest()

    def close(self) -> None:
        """Shut down the thread pool. Queued checks fail once the hashes in progress have finished."""
        self.is_closed = True
        self._loop.call_soon_threadsafe(partial(self._pool.shutdown, wait=False))
