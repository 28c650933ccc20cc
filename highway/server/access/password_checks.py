"""Checks passwords in a few threads, so that hashing never blocks the event loop.

A hash deliberately takes 40 ms of a core and 46 MiB. The small number of threads bounds both, also when a whole fleet
reconnects or an attacker floods the broker with wrong passwords. The threads have a lower priority than the event loop,
and they release the interpreter while they hash.

Logins wait for a free thread. IP addresses take turns, so that a flood from one address doesn't delay clients of
others. Every second turn of an address goes to its oldest login, so that none waits for ever. In the other turns, user
names take turns, and a name that wasn't waiting yet goes first: a device behind the same address as an attacker passes
the names that the attacker has tried. For each name, the newest login goes first.

Once a user has logged in, no more hashes are needed for that user: any other password is wrong. Fast hashes, such as
those of generated secrets, need no thread.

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
from highway.config.passwords import Passwords, is_fast, verify_password
from highway.process import lower_thread_priority

MAX_THREADS = 4


class _Check(NamedTuple):
    """A login whose password is to be checked."""

    login: Login
    user: str
    stored: str | None  # the user's hash; None for an unknown user
    is_correct: asyncio.Future[bool]  # cancelled if the result is no longer needed

    @property
    def queue_name(self) -> str:
        """The name under which it waits. All unknown users count as one."""
        return "" if self.stored is None else self.user


class _Queue:
    """The waiting checks of one address."""

    def __init__(self) -> None:
        self._by_age: OrderedDict[_Check, None] = OrderedDict()
        self._by_name: OrderedDict[str, deque[_Check]] = OrderedDict()  # in the order of their turns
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
        """`passwords` is for all listeners without a file in `of_listeners`."""
        self._passwords = passwords
        self._of_listeners = of_listeners or {}
        files = [file for file in (passwords, *self._of_listeners.values()) if file is not None]
        self._decoys = {file.path: file.decoy() for file in files}
        self._loop = loop
        threads = min(MAX_THREADS, max(1, (os.cpu_count() or 1) // 2))
        self._pool = ThreadPoolExecutor(threads, "passwords", initializer=lower_thread_priority)
        self._idle = threads
        self.is_closed = False
        self._waiting: OrderedDict[str, _Queue] = OrderedDict()  # by address, in the order of their turns
        # (User, stored hash) to a fast keyed hash of the correct password. With it, a fleet that lost its network for a
        # moment logs in again without 40 ms for each device.
        self._key = os.urandom(32)
        self._correct: dict[tuple[str, str], bytes] = {}

    def continue_from(self, earlier: "PasswordChecker") -> None:
        """Take over the correct passwords that the checker before a reload knows. Call it before the first check."""
        self._key, self._correct = earlier._key, earlier._correct  # noqa: SLF001  the same class

    def _stored(self, user: str, listener: str) -> str | None:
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
        return None if correct is None else hmac.compare_digest(correct, self._digest(user, password))

    def check(self, login: Login, user: str) -> asyncio.Future[bool]:
        """Hash the password, and return whether it is correct. An unknown user takes as long as a known one."""
        check = _Check(login, user, self._stored(user, login.listener), self._loop.create_future())
        self._waiting.setdefault(login.peer.rpartition(":")[0], _Queue()).add(check)
        self._start_checks()
        return check.is_correct

    def _start_checks(self) -> None:
        """Give a check to every idle thread."""
        while self._idle and self._waiting:
            check = self._next()
            if check.login.is_abandoned or check.is_correct.cancelled():
                check.is_correct.cancel()
                continue
            correct = False if self.is_closed else self.is_correct(check.login, check.user)
            if correct is not None:  # another login of that user may have succeeded since
                check.is_correct.set_result(correct)
            else:
                self._idle -= 1
                self._pool.submit(self._hash, check, check.login.password or b"")

    def _next(self) -> _Check:
        address, queue = self._waiting.popitem(last=False)
        check = queue.take()
        if queue:
            self._waiting[address] = queue
        return check

    def _hash(self, check: _Check, password: bytes) -> None:
        file = self._of_listeners.get(check.login.listener, self._passwords)
        against = check.stored or ("" if file is None else self._decoys[file.path])
        correct = not check.login.is_abandoned and bool(against) and verify_password(against, password)
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._hashed, check, password, correct and check.stored is not None)

    def _hashed(self, check: _Check, password: bytes, correct: bool) -> None:  # noqa: FBT001  the answer itself
        self._idle += 1
        if correct and check.stored is not None:
            self._correct[check.user, check.stored] = self._digest(check.user, password)
        self._start_checks()
        if not check.is_correct.done():
            check.is_correct.set_result(correct)

    def _digest(self, user: str, password: bytes) -> bytes:
        return hashlib.blake2b(user.encode() + b"\0" + password, key=self._key, digest_size=32).digest()

    def close(self) -> None:
        """Let all checks fail as soon as the threads have finished their hashes."""
        self.is_closed = True
        self._loop.call_soon_threadsafe(partial(self._pool.shutdown, wait=False))
