"""Keeps the keys of the token issuer current, and available while the provider is down.

One task does all fetches: at the start, every ten minutes, after a reload, and when a login has an unknown key. It
pauses after each fetch, so no flood of logins reaches the provider. A key set replaces all known keys, even if it is
empty, and a key that it lacks is withdrawn. A failed fetch changes no key.

The last fetched set is copied to a file in the data directory, with both storage engines:

    {"issuer": "https://login.example/realms/app", "jwks": null, "key_set": "<the provider's answer>"}

The copy counts only for the same `issuer` and `jwks`. Owner: the event loop. Threads read and write the files.
"""

import asyncio
import json
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from highway.config.auth.key_sets import KeySet, json_object, parse_key_set
from highway.config.auth.tokens import MAX_DOCUMENT_BYTES, KeySource
from highway.config.files.text_files import TextFileError, read_text
from highway.config.last_run import write_if_changed
from highway.errors import KeySetError
from highway.tasks import Tasks, stop_tasks

from .key_fetching import KeyFetcher

logger = logging.getLogger("highway.server")

KEYS_FILE = "JWT_KEYS"
REFRESH_S = 600.0
RETRY_S = 30.0  # replaces REFRESH_S while there is a problem, so that its end is noticed without a login
PAUSE_S = 3.0  # the least time between two fetches
# A start waits this long for the first fetch, so that the copy admits no key that the provider has withdrawn meanwhile.
START_WAIT_S = 1.0

_MAX_COPY_BYTES = 8 * MAX_DOCUMENT_BYTES  # escaping can turn a byte into six


class IssuerKeys:
    """The known keys of one source. Creating an instance reads a file."""

    def __init__(self, source: KeySource, data_dir: Path) -> None:
        self.source = source
        self._copy = data_dir / KEYS_FILE
        self.known = self._read_copy() if source.file is None else parse_key_set(source.file_text)
        self.on_withdrawal: Callable[[], None] = lambda: None  # called when `is_withdrawn` may be true for more keys
        self._is_complete = source.file is not None  # before the first fetch, `known` may lack valid keys
        self.fault = ""  # why the last fetch failed; "" if it succeeded
        self.problem = ""  # what the operator should know about the last fetch; "" if it brought usable keys
        self._fetcher = KeyFetcher(source)
        self._task: asyncio.Task[None] | None = None
        self._is_wanted = asyncio.Event()
        self._is_fetching = False
        self._fetch_ended = asyncio.Event()  # of the running fetch, or else of the next one

    async def start(self, tasks: Tasks) -> None:
        """Start to fetch the keys regularly, and wait briefly for the first fetch."""
        self._task = tasks.keep("fetch the keys of tokens", self._keep_current)
        await _wait(self._fetch_ended, START_WAIT_S)

    async def close(self) -> None:
        """Stop fetching, and release the logins that wait."""
        await stop_tasks(self._task)
        self.fault = "the broker stops"  # after a reload, the broker repeats those logins instead
        self._fetch_ended.set()

    def is_withdrawn(self, public_key: object) -> bool:
        """Return whether the issuer's latest key set lacks a key."""
        return self._is_complete and all(key.public_key != public_key for key in self.known.keys)

    def refresh_soon(self) -> None:
        """Fetch the keys as soon as the pause allows."""
        self._is_wanted.set()

    async def fetch_unless(self, is_found: Callable[[], bool]) -> None:
        """Wait until a fetch has made `is_found` true, has failed, or has shown the keys as they are now or later."""
        # A running fetch may have been answered before the provider published the key, so it proves no absence.
        if self._is_fetching:
            await self._fetch_ended.wait()
            if self.fault:
                return
        if not is_found():
            self.refresh_soon()
            await self._fetch_ended.wait()

    async def fetch(self) -> str | None:
        """Fetch the keys once, and return their JSON text. After a failure, set `fault` and return None."""
        before = self.known
        try:
            self.known, text = await self._fetcher.fetch()
        except KeySetError as error:
            self.fault = str(error)
            return None
        was_complete, self._is_complete, self.fault = self._is_complete, True, ""
        if not was_complete or any(self.is_withdrawn(key.public_key) for key in before.keys):
            self.on_withdrawal()
        return text

    async def _keep_current(self) -> None:
        while True:
            text = await self._fetch_for_logins()
            self._note_problem()
            if text is not None and self.source.file is None:
                await asyncio.to_thread(self._write_copy, text)
            await asyncio.sleep(PAUSE_S)
            await _wait(self._is_wanted, RETRY_S if self.problem else REFRESH_S - PAUSE_S)

    async def _fetch_for_logins(self) -> str | None:
        """Call `fetch`, and then release the logins that wait for it."""
        self._is_wanted.clear()
        self._is_fetching = True
        try:
            return await self.fetch()
        except BaseException:
            self.fault = "the fetch was interrupted"
            raise
        finally:
            self._is_fetching = False
            ended, self._fetch_ended = self._fetch_ended, asyncio.Event()
            ended.set()

    def _note_problem(self) -> None:
        """Set `problem` from the last fetch, and log a change."""
        issuer, problem = self.source.issuer, ""
        if self.fault:
            effect = "only tokens with known keys work" if self.known.keys else "no token works"
            problem = f"the keys of {issuer} can't be loaded, so {effect}: {self.fault}"
        elif self.known.fault:
            problem = f"no token of {issuer} works, because {self.known.fault}"
        if problem and problem != self.problem:
            logger.warning("%s", problem)
        elif self.problem and not problem:
            logger.info("the keys of %s are available again", issuer)
        self.problem = problem

    def _write_copy(self, text: str) -> None:
        content = {"issuer": self.source.issuer, "jwks": self.source.jwks, "key_set": text}
        write_if_changed(self._copy, json.dumps(content).encode())

    def _read_copy(self) -> KeySet:
        """Return the keys of the last fetch; none if their copy is missing, damaged or from another source."""
        with suppress(TextFileError, KeySetError):
            content = json_object(read_text(self._copy, _MAX_COPY_BYTES))
            if (content.get("issuer"), content.get("jwks")) == (self.source.issuer, self.source.jwks):
                return parse_key_set(str(content.get("key_set")))
        return KeySet()


async def _wait(event: asyncio.Event, longest_s: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(longest_s):
            await event.wait()
