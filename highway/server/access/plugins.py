"""Runs amqtt's authentication, topic and event plugins unchanged, on an event loop in a thread of their own.

`auth: plugins:` lists each plugin's class and its amqtt options. The answers are combined as in amqtt: a login needs at
least one `True` and no `False` from the authentication plugins, and a topic needs `True` from every topic plugin. A
login is refused if a plugin raises an exception or times out. The timeout runs on the broker's event loop, so it works
even if a plugin blocks the plugin thread. The broker caches answers for the `plugin_cache` duration.

Plugins get events for start and shutdown of the broker, and for clients that connect, disconnect, subscribe and
unsubscribe. There are no events for packets and messages, because each would cost more than the broker's own work on a
message.

Owner: the event loop, except for methods whose docstring says that they run in the plugin thread.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import threading
import warnings
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import is_dataclass
from enum import Enum
from functools import partial
from inspect import iscoroutinefunction
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn, cast

from amqtt.broker import BrokerContext
from amqtt.contexts import Action
from amqtt.events import BrokerEvents, MQTTEvents
from amqtt.plugins.base import BaseAuthPlugin, BasePlugin, BaseTopicPlugin
from amqtt.session import Session
from amqtt.utils import import_string
from dacite import Config as Conversion, WrongTypeError, from_dict

from highway.broker.access.authentication import Login
from highway.broker.access.authorisation import Permission, Question, TopicAuthoriser
from highway.config.access import AuthSettings, PluginSettings, reveal_options
from highway.errors import HighwayError
from highway.metrics import Histogram
from highway.server.access.plugin_libraries import import_advice
from highway.tasks import Tasks


class _NoBroker:
    """A stand-in for amqtt's broker object in the plugin context. Accessing an attribute raises RuntimeError."""

    def __getattr__(self, name: str) -> NoReturn:
        raise RuntimeError(f"the plugin uses {name} of amqtt's broker, which Highway doesn't have")


def load_plugin(settings: PluginSettings, loop: asyncio.AbstractEventLoop) -> BasePlugin[Any]:
    """Create the plugin that `settings` name, as amqtt does. Raises HighwayError."""
    try:
        found = import_string(settings.name)
        if not (isinstance(found, type) and issubclass(found, BasePlugin)):
            raise TypeError("a plugin must be a subclass of amqtt.plugins.base.BasePlugin")
        context = BrokerContext(_NoBroker())
        context.loop = loop
        context.logger = logging.getLogger(f"highway.plugins.{found.__name__}")
        context.config = _convert(settings.options, cast("Any", found).Config)
        with warnings.catch_warnings(action="ignore"):  # hide amqtt's deprecation warnings
            plugin = found(context)
        for kind, method in ((BaseAuthPlugin, "authenticate"), (BaseTopicPlugin, "topic_filtering")):
            if isinstance(plugin, kind) and not iscoroutinefunction(getattr(plugin, method)):
                raise TypeError(f"its {method} is not a coroutine")
    except BaseException as error:  # some modules call sys.exit if a dependency is missing
        where = f"{settings.where}: " if settings.where else ""
        why = _cause(error, settings.name)
        raise HighwayError(f"{where}auth.plugins.{settings.name} can't be used: {why}") from error
    return cast("BasePlugin[Any]", plugin)


def _convert(options: Mapping[str, Any], config: type[Any]) -> Any:
    """Convert the configured options to an instance of the plugin's `Config` dataclass.

    Strings are converted to paths and enums, which YAML lacks. Other options must already have the declared type. Error
    messages omit the values, which may be secrets.
    """
    if not is_dataclass(config):
        raise TypeError("its Config is not a dataclass")
    try:
        return from_dict(config, reveal_options(options), Conversion(strict=True, cast=[Enum, Path]))
    except WrongTypeError as error:
        expected = getattr(error.field_type, "__name__", error.field_type)
        raise ValueError(f"option {error.field_path}: {expected} is expected") from None
    except (TypeError, ValueError) as error:
        raise ValueError(f"its options are wrong: {type(error).__name__}") from None


def _cause(error: BaseException, plugin: str = "") -> str:
    """Describe the root cause of an exception, with the remedy for a missing library.

    amqtt wraps the original error in its own exception.
    """
    while error.__cause__ is not None:
        error = error.__cause__
    cause = f"{type(error).__name__}: {error}"
    if isinstance(error, ModuleNotFoundError) and error.name:
        return f"{cause}; {import_advice(error.name, plugin)}"
    return cause


logger = logging.getLogger("highway.plugins")

_SUPPORTED_EVENTS = {event for event in BrokerEvents if "message" not in event}
# The size limit for the cache of accepted logins. Each takes about 100 bytes.
MAX_LOGINS = 10_000
# After this many consecutive timeouts of one plugin method, only one call in `ASK_EVERY` is still passed to the
# plugins. Every call occupies memory until the plugin thread handles it, and that thread may be blocked.
MAX_UNANSWERED = 1_000
ASK_EVERY = 100
START_TIMEOUT_S = 20.0  # shorter than the 30 s that `highway reload` waits
STOP_TIMEOUT_S = 2.0

# Permission -> the amqtt actions that plugins must allow: (actions for a topic name, actions for a topic filter).
_ACTIONS: dict[Permission, tuple[tuple[Action, ...], tuple[Action, ...]]] = {
    Permission.PUBLISH: ((Action.PUBLISH,), (Action.PUBLISH,)),
    Permission.SUBSCRIBE: ((Action.RECEIVE,), (Action.SUBSCRIBE,)),
    Permission.REPLAY: ((Action.RECEIVE,), (Action.SUBSCRIBE,)),
    Permission.FETCH: ((Action.SUBSCRIBE, Action.RECEIVE), (Action.SUBSCRIBE, Action.RECEIVE)),
}


class PluginClient:
    """Represents one client to the plugins, as an amqtt session. Implements `ClientObserver` and `TopicAuthoriser`."""

    __slots__ = ("_host", "session")

    def __init__(self, host: PluginHost, login: Login, user: str | None) -> None:
        self._host = host
        self.session = _session_of(login, user)

    @property
    def authoriser(self) -> TopicAuthoriser | None:
        """The object that authorises this client's topics: `self` if there are topic plugins, otherwise None."""
        return self if self._host.topic_plugins else None

    def decide(self, question: Question, done: Callable[[bool | None], None]) -> None:
        self._host.decide(self, question, done)

    def connected(self) -> None:
        self._notify(BrokerEvents.CLIENT_CONNECTED, client_session=self.session)

    def disconnected(self) -> None:
        self._notify(BrokerEvents.CLIENT_DISCONNECTED, client_session=self.session)

    def subscribed(self, topic_filter: bytes, qos: int) -> None:
        self._notify(BrokerEvents.CLIENT_SUBSCRIBED, topic=topic_filter.decode(), qos=qos)

    def unsubscribed(self, topic_filter: bytes) -> None:
        self._notify(BrokerEvents.CLIENT_UNSUBSCRIBED, topic=topic_filter.decode())

    def _notify(self, event: BrokerEvents, **fields: Any) -> None:
        self._host.notify(event, client_id=self.session.client_id, **fields)


def _session_of(login: Login, user: str | None) -> Session:
    session = Session()
    session.client_id = login.client_id
    session.username = login.username if user is None else user
    if login.password is not None:
        session.password = login.password.decode("utf-8", "surrogateescape")
    session.clean_session = login.clean_start
    session.keep_alive = login.keep_alive
    host, _, port = login.peer.rpartition(":")
    session.remote_address, session.remote_port = host.strip("[]"), int(port) if port.isdigit() else None
    session.is_anonymous = session.username is None
    if login.ssl_object is not None:
        # Give plugins a copy of the certificate, because only the broker's event loop may use the real TLS object.
        copies = {binary_form: login.ssl_object.getpeercert(binary_form) for binary_form in (False, True)}
        session.ssl_object = SimpleNamespace(getpeercert=lambda binary_form=False: copies[binary_form])
    return session


class PluginHost:
    """Runs the plugins of one configuration.

    Call `start` first and `close` at the end. Both methods block, so call them outside the event loop.
    """

    def __init__(
        self, settings: AuthSettings, loop: asyncio.AbstractEventLoop, tasks: Tasks, seconds: Histogram
    ) -> None:
        self._settings = settings
        self._loop = loop
        self._tasks = tasks
        self._seconds = seconds  # how long decisions took
        self._plugin_loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="plugins", daemon=True)
        self.is_closed = False
        self._stopping = False
        self._plugins: list[BasePlugin[Any]] = []
        self._auth_plugins: list[BaseAuthPlugin] = []
        self.topic_plugins: list[BaseTopicPlugin] = []
        self._handlers: dict[BrokerEvents, list[Callable[..., Awaitable[None]]]] = {}
        # Plugin method name -> number of consecutive calls without an answer.
        self._unanswered: Counter[str] = Counter()
        self._logins: dict[bytes, float] = {}
        self._key = os.urandom(32)

    @property
    def checks_logins(self) -> bool:
        return bool(self._auth_plugins)

    # Start and shutdown.

    def start(self) -> None:
        """Load the plugins and send them the start events. If that fails, close them and raise HighwayError."""
        self._thread.start()
        try:
            asyncio.run_coroutine_threadsafe(self._load(), self._plugin_loop).result(START_TIMEOUT_S)
        except BaseException as error:  # a plugin that raises SystemExit must not end the broker
            self.close()
            if isinstance(error, HighwayError):
                raise
            why = f"not ready within {START_TIMEOUT_S:g} s" if isinstance(error, TimeoutError) else _cause(error)
            raise HighwayError(f"auth.plugins: {why}") from error

    async def _load(self) -> None:
        """Create and start the plugins.

        Runs in the plugin thread, because some constructors need a running event loop.
        """
        for item in self._settings.plugins:
            plugin = load_plugin(item, self._plugin_loop)
            self._plugins.append(plugin)
            if isinstance(plugin, BaseAuthPlugin):
                self._auth_plugins.append(plugin)
            if isinstance(plugin, BaseTopicPlugin):
                self.topic_plugins.append(plugin)
            self._register_handlers(plugin, item.name)
        for event in (BrokerEvents.PRE_START, BrokerEvents.POST_START):
            for handler in self._handlers.get(event, ()):
                try:
                    await handler()
                except BaseException as error:
                    raise HighwayError(f"auth.plugins: on_{event}: {_cause(error)}") from error

    def _register_handlers(self, plugin: BasePlugin[Any], name: str) -> None:
        for event in (*BrokerEvents, *MQTTEvents):
            handler = getattr(plugin, f"on_{event}", None)
            if handler is None:
                continue
            if event in _SUPPORTED_EVENTS and iscoroutinefunction(handler):
                self._handlers.setdefault(event, []).append(handler)
            elif hasattr(type(plugin), f"on_{event}"):
                logger.warning("%s.on_%s is never called: Highway doesn't have this event", name, event)

    def _run(self) -> None:
        """Run the plugins' event loop until `close` is called. This is the main function of the plugin thread."""
        asyncio.set_event_loop(self._plugin_loop)
        while not self._stopping:
            try:
                self._plugin_loop.run_forever()
            except BaseException:
                logger.exception("a plugin tried to end the process")
        self._plugin_loop.close()

    def close(self) -> None:
        """Send the shutdown events, and stop the plugin thread.

        Each of the two steps waits at most `STOP_TIMEOUT_S`. A thread that is still blocked is left running as a
        daemon.
        """
        self.is_closed = True
        if not self._thread.is_alive():
            return
        ended = asyncio.run_coroutine_threadsafe(self._end(), self._plugin_loop)
        try:
            ended.result(STOP_TIMEOUT_S)
        except Exception as error:  # noqa: BLE001  no error may keep the broker from stopping
            logger.warning("plugins did not shut down in time: %s", type(error).__name__)
        self._stopping = True
        self._plugin_loop.call_soon_threadsafe(self._plugin_loop.stop)
        self._thread.join(STOP_TIMEOUT_S)

    async def _end(self) -> None:
        """Send the shutdown events, close the plugins, and cancel their tasks. Runs in the plugin thread."""
        events = (BrokerEvents.PRE_SHUTDOWN, BrokerEvents.POST_SHUTDOWN)
        calls = [handler for event in events for handler in self._handlers.get(event, ())]
        for call in (*calls, *(plugin.close for plugin in self._plugins)):
            await self._call_plugin("close", call)
        mine = asyncio.current_task()
        for task in asyncio.all_tasks():
            if task is not mine:
                task.cancel()

    # Logins.

    def new_client(self, login: Login, user: str | None) -> PluginClient:
        """Return the plugins' view of a client; `user` is None if it isn't authenticated."""
        return PluginClient(self, login, user)

    async def check_login(self, client: PluginClient, login: Login) -> bool | None:
        """Return whether the plugins accept a login, or None if all of them abstain. Accepted logins are cached."""
        digest = self._digest(login)
        if self._logins.get(digest, 0.0) > self._loop.time():
            return True
        verdict = await self._ask("authenticate", lambda: self._authenticate(client.session), without_answer=False)
        if verdict:
            if len(self._logins) >= MAX_LOGINS:
                self._logins.clear()
            self._logins[digest] = self._loop.time() + self._settings.plugin_cache_ms / 1000
        return verdict

    def forget_logins(self) -> None:
        """Forget the accepted logins, so that the plugins are asked again."""
        self._logins.clear()

    def _digest(self, login: Login) -> bytes:
        certificate = None if login.ssl_object is None else login.ssl_object.getpeercert(binary_form=True)
        text = repr((login.client_id, login.username, login.password, certificate))
        return hashlib.blake2b(text.encode(), key=self._key, digest_size=32).digest()

    async def _authenticate(self, session: Session) -> bool | None:
        """Return whether the plugins accept a login; None if none of them decides. Runs in the plugin thread.

        After a refusal, no other plugin is asked.
        """
        verdict = None
        for plugin in self._auth_plugins:
            found = await plugin.authenticate(session=session)
            if found is not None:
                verdict = bool(found)
            if verdict is False:
                break
        return verdict

    # Topics.

    def decide(self, client: PluginClient, question: Question, done: Callable[[bool | None], None]) -> None:
        """Ask the topic plugins whether a client may use a topic.

        `done` gets the verdict, or None if a plugin fails.
        """
        actions = _ACTIONS[question.permission][question.selects]
        topic = question.topic.decode()

        async def ask() -> None:
            done(await self._ask("topic_filtering", lambda: self._filter(client.session, topic, actions)))

        self._start(ask())

    async def _filter(self, session: Session, topic: str, actions: tuple[Action, ...]) -> bool:
        """Return whether all topic plugins allow all actions. Runs in the plugin thread."""
        for action in actions:
            for plugin in self.topic_plugins:
                if not await plugin.topic_filtering(session=session, topic=topic, action=action):
                    return False
        return True

    # Calls to plugins.

    def _start(self, question: Coroutine[Any, Any, Any]) -> None:
        """Run a call to the plugins as a background task on the broker's event loop."""
        self._tasks.start("question to plugins", question)

    async def _ask(
        self, what: str, make: Callable[[], Awaitable[bool | None]], *, without_answer: bool | None = None
    ) -> bool | None:
        """Run the coroutine `make()` in the plugin thread, and return its result.

        Returns `without_answer` after an exception or a time-out.
        """
        begun = self._loop.time()
        timeout_s = self._settings.plugin_timeout_ms / 1000
        verdict = without_answer
        if self._unanswered[what] > MAX_UNANSWERED:
            self._unanswered[what] += 1
        if self._stopping or (self._unanswered[what] > MAX_UNANSWERED and self._unanswered[what] % ASK_EVERY):
            return verdict
        call = self._call_plugin(what, make, verdict=without_answer)
        try:
            async with asyncio.timeout(timeout_s):
                verdict = await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, self._plugin_loop))
            self._unanswered[what] = 0
        except TimeoutError:
            self._unanswered[what] += 1
            logger.warning("plugins refused: no answer to %s within %g s", what, timeout_s)
        if not what.startswith("on_"):  # the latency metric covers only decisions, not event handlers (`on_...`)
            self._seconds.observe(self._loop.time() - begun)
        return verdict

    async def _call_plugin(self, what: str, call: Callable[[], Awaitable[Any]], *, verdict: bool | None = None) -> Any:
        """Return the result of `call`, or `verdict` after an exception. Runs in the plugin thread."""
        try:
            return await call()
        except asyncio.CancelledError:
            return verdict  # there was no answer in time, or the plugins are closed
        except BaseException as error:
            # Warn with only the exception's type, because its message may contain a password or a token.
            logger.warning("plugins refused: %s failed with %s", what, type(error).__name__)
            logger.debug("traceback of the plugin", exc_info=error)
            return verdict

    def notify(self, event: BrokerEvents, **fields: Any) -> None:
        """Send an event to the plugins, without waiting for them."""
        for handler in self._handlers.get(event, ()):
            self._start(self._ask(f"on_{event}", partial(handler, **fields)))
