"""Stay connected to one of the NATS servers that have a quorum.

Each connection uses a new nats-py client, with automatic reconnection turned off for two reasons. nats-py gives up
permanently after most server errors. It also tries to flush its buffer before leaving a server, which blocks if that
server is unresponsive.
"""

import asyncio
import json
import logging
import random
import ssl
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import cache, partial
from typing import Any

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import Error as NatsError, MaxPayloadError, NoRespondersError, SlowConsumerError

from highway.errors import StorageError
from highway.foundations.log_lines import about, hide_credentials
from highway.foundations.tls import client_context, explain
from highway.tasks import Tasks, stop_tasks

from .access import Access, takes_anyone
from .errors import NoResponderError, RefusedError, UnavailableError

MIN_VERSION = (2, 14)
_SAFE_PURGES = (2, 14, 2)  # see `Link.purge`
RECOMMENDED_VERSION = (2, 15, 4)  # it also syncs the folders of new files
SILENT_S = 3  # switch servers if a ping or handshake gets no answer within this time
_PING_S = 1.0
_RETRY_S = 0.25

_logger = logging.getLogger(__name__)
# Hide a harmless warning that asyncio logs whenever a TLS connection of nats-py ends.
logging.getLogger("asyncio").addFilter(lambda record: "returning true from eof_received()" not in str(record.msg))


@contextmanager
def _cancellable() -> Iterator[None]:
    """Raise CancelledError if the task was cancelled during the block. Use this around every call into nats-py.

    nats-py catches cancellations while it flushes. The task would keep running, and block shutdown.
    """
    task = asyncio.current_task()
    assert task is not None
    before = task.cancelling()
    try:
        yield
    except Exception:
        if task.cancelling() <= before:
            raise
    if task.cancelling() > before:
        raise asyncio.CancelledError


class _Client(Client):
    """The nats-py client, with Highway's TLS defaults and three private methods overridden."""

    @property
    def ssl_context(self) -> ssl.SSLContext:
        """The TLS context. The default is created on demand, because loading the system's CA certificates is slow."""
        return self.options.get("tls") or client_context()

    @property
    def server_id(self) -> str:
        """The unique id of the connected server process."""
        return str(self._server_info.get("server_id"))

    @property
    def greeting(self) -> Mapping[str, Any]:
        """The INFO message that the server sent when the connection opened."""
        return self._server_info

    @staticmethod
    def _parse_header_lines(raw: bytes) -> dict[str, str]:
        """Parse headers without validating their names. Validation would be the main CPU cost of receiving."""
        lines = (line.partition(":") for line in raw.decode(errors="replace").split("\r\n"))
        return {name: value.strip() for name, colon, value in lines if colon}

    async def _flush_pending(self, force_flush: bool = False) -> None:  # noqa: FBT001, FBT002  as in nats-py
        """Let a timeout interrupt the wait for a full send buffer, instead of continuing without a time limit."""
        with _cancellable():
            await super()._flush_pending(force_flush)

    async def _close(self, status: int, do_cbs: bool = True) -> None:  # noqa: FBT001, FBT002  as in nats-py
        """Close the socket, also if this call is cancelled. nats-py ignores every call after the first one.

        Drop unsent requests first, because writing them to a broken socket would abort the cleanup.
        """
        self._pending, self._pending_data_size = [], 0
        try:
            await super()._close(status, do_cbs)
        finally:
            if self._transport:
                self._transport.close()  # type: ignore[no-untyped-call]


async def _log_error(error: Exception, server: str | None = None) -> None:
    """Log an error that nats-py reports instead of raising it. With `server`, repeats are only counted."""
    if "permissions violation" in str(error).lower():
        level = logging.ERROR
    elif isinstance(error, NatsError | OSError) and not isinstance(error, SlowConsumerError | MaxPayloadError):
        level = logging.DEBUG  # the connection ends, and `_keep` logs that
    else:
        level = logging.WARNING  # nats-py has dropped a message, or a subscription's callback has failed
    # Not `repr`, which for a decoding error contains the whole message.
    text = hide_credentials(f"{type(error).__name__}: {error}")
    _logger.log(level, "connection to the NATS servers: %s", text, extra=about(peer=server))


async def _close(client: Client) -> None:
    with _cancellable(), suppress(NatsError, OSError, RuntimeError):  # uvloop raises RuntimeError for a closed socket
        async with asyncio.timeout(_PING_S):
            await client.close()


def _check_version(server: str, version: tuple[int, int, int]) -> None:
    """Raise StorageError if a server is too old, and warn if it should be upgraded."""
    if version < MIN_VERSION:
        why = f"the NATS server {server} has version {version[0]}.{version[1]}"
        raise StorageError(why, "Highway needs {}.{} or later".format(*MIN_VERSION))
    if version < _SAFE_PURGES:
        _warn_of_version(version)


@cache  # warns once, not for each server, reconnect or attempt to start
def _warn_of_version(version: tuple[int, int, int]) -> None:
    _logger.warning(
        "nats-server %d.%d.%d can empty a stream when it repeats a purge of an earlier Highway release; "
        "upgrade the NATS servers to %d.%d.%d or later",
        *version,
        *RECOMMENDED_VERSION,
    )


class Connection:
    """A NATS connection that fails over between servers, and restores its subscriptions.

    Call `open` first, and `close` at the end. Requests in flight fail during a failover; the caller must retry them.
    """

    def __init__(self, servers: Sequence[str], access: Access) -> None:
        self.reconnects = 0  # how often the connection was lost and made again
        self.has_failed = False  # whether a JetStream request has failed since the last health check
        self.stored_at = time.monotonic()  # when the servers last stored or refused a message of this node
        self.open_server = ""  # the connected server's name if it accepts unauthenticated clients, otherwise ""
        self._addresses = deque(random.sample(servers, len(servers)))  # the address in use is at the end
        self._configured = set(servers)
        self._access = access
        self._client = _Client()
        self._subscriptions: dict[str, Callable[[Msg], Awaitable[None]]] = {}
        self._deadlines: set[asyncio.Timeout] = set()  # the timeouts of the requests in flight
        self._ended = asyncio.Event()  # set when the current connection ends
        self._keeper: asyncio.Task[None] | None = None

    @property
    def max_payload(self) -> int:
        """The server's size limit for a message, including its headers."""
        return self._client.max_payload

    async def open(self, tasks: Tasks) -> None:
        """Connect. Raises UnavailableError if no server answers, and another StorageError if all of them refuse."""
        await self._connect_to_any()
        self._keeper = tasks.keep("connection to the NATS servers", self._keep)

    async def _connect_to_any(self) -> None:
        errors = []
        for _ in range(len(self._addresses)):
            self._addresses.rotate(-1)
            try:
                await self._connect(self._addresses[-1])
            except StorageError as error:
                errors.append(error)
            else:
                return
        if any(isinstance(error, UnavailableError) for error in errors):
            raise UnavailableError("; ".join(sorted(map(str, errors))))
        raise errors[0]

    async def _connect(self, address: str) -> None:
        client, ended = _Client(), asyncio.Event()

        async def closed() -> None:
            ended.set()

        try:
            with _cancellable():
                await self._shake_hands(client, address, closed)
        except BaseException:
            await _close(client)
            raise
        self._client, self._ended = client, ended
        has_login = "@" in address or self._access.credentials is not None
        is_open = takes_anyone(client.greeting, took_no_login=not has_login)
        self.open_server = client.greeting["server_name"] if is_open else ""

    async def _shake_hands(self, client: Client, address: str, closed: Callable[[], Awaitable[None]]) -> None:
        shown = hide_credentials(address)
        try:
            async with asyncio.timeout(SILENT_S):
                await client.connect(
                    address,
                    name="highway",
                    error_cb=partial(_log_error, server=shown),
                    closed_cb=closed,
                    allow_reconnect=False,
                    max_reconnect_attempts=1,  # with 0, nats-py would retry a closed port forever
                    reconnect_time_wait=0,
                    tls=self._access.tls_context(),
                    **self._access.login(),
                )
                for subject, take in list(self._subscriptions.items()):
                    await client.subscribe(subject, cb=take)
        except ssl.SSLCertVerificationError as error:
            raise StorageError(
                f"the certificate of {shown} is not valid: {explain(error, 'storage.cafile')}"
            ) from error
        except ssl.SSLError as error:
            raise UnavailableError(f"can't connect to {shown} ({explain(error, 'storage.cafile')})") from error
        except (NatsError, OSError, RuntimeError) as error:
            why = hide_credentials(str(error)) or "no answer"
            if "authorization violation" in why.lower():
                hint = "check the user and password in storage.servers, or storage.credentials"
                raise RefusedError(f"the login at {shown}", why, hint=hint) from error
            raise UnavailableError(f"can't connect to {shown} ({why})") from error
        version = client.connected_server_version
        _check_version(shown, (version.major, version.minor, version.patch))

    async def _keep(self) -> None:
        """Connect to another server whenever the current one closes the connection, is silent or stores nothing."""
        while True:
            better = await self._watch()
            what = "leaving a NATS server that stores nothing" if better else "connection to a NATS server lost"
            _logger.warning("%s: %s", what, hide_credentials(self._addresses[-1]))
            self._ended.set()
            for deadline in self._deadlines:  # fail the requests in flight now, because no reply can arrive
                if not deadline.expired():
                    deadline.reschedule(0)
            self._add_advertised()
            if better:
                self._addresses = deque([better, *(one for one in self._addresses if one != better)])
            await _close(self._client)
            await self._reconnect()

    async def _watch(self) -> str:
        """Wait until this node must switch to another NATS server.

        Return "" if the connection has failed. If the current server has stopped storing messages, return the address
        of a server that works.
        """
        with suppress(UnavailableError):
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_PING_S):
                        await self._ended.wait()
                async with self.request("ping", SILENT_S) as client:
                    await client.flush(2 * SILENT_S)
                has_failed, self.has_failed = self.has_failed, False
                if has_failed and self._stores_nothing:
                    self._add_advertised()
                    found = await asyncio.gather(*map(self._if_better, self._addresses))
                    if any(found) and self._stores_nothing:
                        return next(filter(None, found))
        return ""

    @property
    def _stores_nothing(self) -> bool:
        return time.monotonic() - self.stored_at > SILENT_S

    async def _if_better(self, address: str) -> str:
        """Return `address` if this node should switch to the server there, and "" otherwise.

        The new server must be able to reach the JetStream leader.

        The current server never qualifies, even if it passes this check, because after a network partition, an isolated
        leader still looks healthy for up to 20 seconds. This method recognises the current server by its id, because
        servers behind a load balancer share an address.
        """
        probe = Connection([address], self._access)
        try:
            await probe._connect(address)
            if probe._client.server_id == self._client.server_id:
                return ""
            async with probe.request("quorum", _PING_S) as client:
                answer = await client.request("$JS.API.INFO", timeout=2 * _PING_S)
            return "" if "error" in json.loads(answer.data) else address
        except StorageError:
            return ""
        finally:
            await probe.close()

    def _add_advertised(self) -> None:
        """Update the list of NATS servers to fail over to, from the addresses that the current server advertises.

        The new addresses use the scheme and credentials of the current address.
        """
        scheme, slashes, rest = self._addresses[-1].rpartition("://")
        login, at, _ = rest.rpartition("@")
        if self._client.discovered_servers:
            kept = {*self._configured, self._addresses[-1]}
            self._addresses = deque(address for address in self._addresses if address in kept)
        for server in self._client.discovered_servers:
            address = f"{scheme}{slashes}{login}{at}{server.netloc}"
            if address not in self._addresses:
                self._addresses.insert(-1, address)

    async def _reconnect(self) -> None:
        logged = ""
        while True:
            try:
                await self._connect_to_any()
            except StorageError as error:
                if str(error) != logged:
                    logged = str(error)
                    _logger.warning("%s", error)
                await asyncio.sleep(_RETRY_S)
            else:
                self.reconnects += 1
                self.has_failed, self.stored_at = False, time.monotonic()  # restart the health check for the new server
                return

    @asynccontextmanager
    async def request(self, what: str, seconds: float) -> AsyncIterator[Client]:
        """Yield the nats-py client. The block raises UnavailableError after `seconds`, or if the connection is lost."""
        if self._ended.is_set() or not self._client.is_connected:
            raise UnavailableError(f"{what}: no connection to the NATS servers")
        try:
            async with asyncio.timeout(seconds) as deadline:
                self._deadlines.add(deadline)
                try:
                    with _cancellable():
                        yield self._client
                finally:
                    self._deadlines.remove(deadline)
        except NoRespondersError as error:
            raise NoResponderError(f"{what}: no answer from the NATS servers (no responders)") from error
        except (NatsError, OSError, RuntimeError) as error:
            raise UnavailableError(f"{what}: no answer from the NATS servers ({type(error).__name__})") from error

    async def subscribe(self, subject: str, take: Callable[[Msg], Awaitable[None]]) -> None:
        """Call `take` with each message on a subject. The subscription survives reconnects."""
        self._subscriptions[subject] = take
        async with self.request(f"can't subscribe to {subject}", SILENT_S) as client:
            await client.subscribe(subject, cb=take)

    async def close(self) -> None:
        await stop_tasks(self._keeper)
        await _close(self._client)
