"""A broker with real listeners, authentication and storage, on a slow machine in simulated time."""

import asyncio
import base64
import gc
import hashlib
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from highway.broker import Broker
from highway.broker.access.stored_users import StoredUsers
from highway.config import Source
from highway.config.access import PluginSettings
from highway.config.auth.passwords import change_users
from highway.metrics import Histogram
from highway.server.access import plugins
from highway.server.access.authenticator import load_authenticator
from highway.server.http.routes import metrics
from highway.server.network import handshakes
from highway.server.network.accepted_sockets import AcceptedSocket
from highway.server.network.connection import Connections, ServerConnection
from highway.server.network.listeners import Listeners
from highway.storage import Storage
from highway.tasks import Tasks
from tests.broker import bundles
from tests.broker.harness import SMALL
from tests.harness import packets
from tests.harness.clock import ManualClock
from tests.harness.impatient_devices import Attempt, Endpoint, Fleet, Habits, device_tls
from tests.harness.simulated_time import SimulatedLoop, SlowWorker
from tests.harness.unsynced_disk import UnsyncedDisk
from tests.server.storms import slow_plugins

MOMENT_S = 0.01
# Enough iterations to count as a slow hash.
_HASH = "$7$200$AAAA$" + base64.b64encode(hashlib.pbkdf2_hmac("sha512", b"right", bytes(3), 200)).decode()


def names(count):
    return [f"device-{number}" for number in range(count)]


def connect(name, codec=packets, **changes):
    """Return a CONNECT with a password and a Last Will."""
    fields = {"username": name, "password": b"right", "will": (f"{name}/status", b"offline", 1, False), "keep_alive": 0}
    return codec.connect(name, **(fields | changes))


def reading(name, codec=packets, qos=1):
    """Return a PUBLISH whose payload is the device's name."""
    return codec.publish(f"{name}/reading", name.encode(), qos=qos, packet_id=1)


class Site:
    """One broker and its devices. Simulated time passes only in `run`, `dial` and `admits`."""

    def __init__(self, directory, certificate, monkeypatch):
        self.loop = SimulatedLoop(ManualClock())
        self.signature_s = 0.0  # of a TLS handshake
        self.hash_s = 0.0
        self.hashes = SlowWorker(self.loop, lambda _: self.hash_s)
        self.directory = directory
        self._certificate = str(certificate.both)
        self._monkeypatch = monkeypatch
        self._devices = ExitStack()
        self._parts = ExitStack()
        self._parts.callback(self.loop.close)

    def start(self, transport="tcp", *, users=(), logins=None, topics=None, auth=None, **limits):
        """Start the broker. `transport` is tcp, tls, ws, wss, or proxied for a WebSocket with X-Forwarded-For.

        `users` are in the password file. `logins` and `topics` are backends of plugins. `limits` are `BrokerSettings`.
        """
        auth = {"anonymous": True, **(auth or {})}
        if users:
            change_users(self.directory / "passwd", dict.fromkeys(users, _HASH))
            auth["password_file"] = str(self.directory / "passwd")
        listener = self._listener_for(transport)
        values = {"listeners": {"main": listener}, "auth": auth, "topics": [{"topic": "#", "log": "all"}]}
        values["insecure"] = "proxy" in listener  # anonymous clients behind a proxy
        self._settings = Source(values=values, data_dir=self.directory / "data", environ={}).load()
        self.loop.run_until_complete(self._start({"Logins": logins, "Topics": topics}, limits))
        (opened,) = self._listeners
        tls = device_tls() if "tls" in listener else None
        self.endpoint = Endpoint(opened.port, tls, "websocket" in listener, "192.0.2.1" if "proxy" in listener else "")

    def _listener_for(self, transport):
        tls = {"tls": {"certfile": self._certificate, "keyfile": self._certificate}}
        websocket = {"websocket": "/mqtt"}
        proxy = {"proxy": {"trusted": ["127.0.0.1"], "header": "x-forwarded-for"}}
        keys = {"tcp": {}, "tls": tls, "ws": websocket, "wss": tls | websocket, "proxied": websocket | proxy}
        return {"bind": "127.0.0.1", "port": 0, **keys[transport]}

    async def _start(self, backends, limits):
        clock = self.loop.clock
        self._parts.callback(self._cancel_tasks)
        self.storage = self.open_storage("data")
        authenticator = self._load_authenticator(backends).with_users(StoredUsers(self.storage, clock))
        self.authenticator = await authenticator.with_tokens(self.directory / "data", clock)
        if self.authenticator.issuer_keys is not None:
            await self.authenticator.issuer_keys.start(authenticator.tasks)
        self.broker = self.new_broker(self.storage, **limits)
        self.connections = Connections(self.broker, self.loop)
        self._monkeypatch.setattr(handshakes, "SimpleQueue", lambda: SlowWorker(self.loop, self._handshake_step_s))
        self._monkeypatch.setattr(handshakes.HandshakeThreads, "_start", lambda _: None)
        self._listeners = Listeners(self.connections, lambda _: None)
        self._parts.callback(self._listeners.shut_down)
        (await self._listeners.open(self._settings.file.listeners))()

    def open_storage(self, folder):
        parts = {"scheduler": self.loop, "clock": self.loop.clock, "filesystem": UnsyncedDisk()}
        storage = Storage.open(self.directory / folder, self._settings.logs, settings=SMALL, threads=False, **parts)
        self.loop.when_idle.append(storage.settle)
        return self._parts.enter_context(closing(storage))

    def new_broker(self, storage, **limits):
        settings = replace(self._settings.broker, **limits)
        broker = Broker(settings, storage, self.loop, self.loop.clock, self.authenticator)
        return self._parts.enter_context(closing(broker))

    def _load_authenticator(self, backends):
        wanted = tuple(
            PluginSettings(f"{slow_plugins.__name__}.{name}", {"backend": backend}, where="")
            for name, backend in backends.items()
            if backend is not None
        )
        self._monkeypatch.setattr(asyncio, "new_event_loop", self.loop.new_thread_loop)
        self._monkeypatch.setattr(plugins, "time", self.loop.clock)
        settings = replace(self._settings.auth, plugins=wanted)
        authenticator = load_authenticator(settings, self.loop, Tasks(self.loop.clock), Histogram())
        self._parts.callback(authenticator.close)
        if authenticator.plugins is not None:
            self._parts.callback(self.loop._thread_loops.clear)
            self._parts.callback(authenticator.plugins._plugin_loop.stop_blocking)
        if authenticator.passwords is not None:
            pool = SimpleNamespace(submit=lambda *job: self.hashes.put(partial(*job)), shutdown=lambda **_: None)
            authenticator.passwords._pool = pool
            authenticator.passwords._idle = 1
        return authenticator

    def _handshake_step_s(self, job):
        subject = job.args[0]
        if not isinstance(subject, handshakes.Handshake) or subject.is_abandoned:
            return 0
        is_first_step = subject.ssl_object.cipher() is None
        return self.signature_s if is_first_step else 0

    def write_only_every(self, seconds):
        """Let everything that is stored wait for a slow disk."""

        def write():
            if not self.storage.closed:
                self.storage.settle()
                self.loop.call_later(seconds, write)

        self.loop.when_idle.remove(self.storage.settle)
        write()

    def read_slowly(self, seconds):
        """Let each read of the log take so long, and keep only the last one in the cache."""
        log = self.storage.logs["all"]
        load = type(log).load
        empty_cache = partial(self.storage._core.cache.discard_below, log.log_id, 1 << 60)
        disk = SlowWorker(self.loop, lambda _: seconds)

        def read(*arguments):
            empty_cache()
            load(*arguments)

        self.run(MOMENT_S)
        empty_cache()
        self._monkeypatch.setattr(type(log), "load", lambda *arguments: disk.put(partial(read, *arguments)))

    # Devices.

    def run(self, seconds):
        self.loop.run_until_complete(asyncio.sleep(seconds))

    def dial(self, opening, then=None, **changes):
        """Open a connection, and run for a moment. `then` is called right after `opening` is sent."""
        attempt = Attempt(self.loop, replace(self.endpoint, **changes), opening, on_sent=then)
        self._devices.callback(attempt.close)
        self.run(MOMENT_S)
        return attempt

    def fleet(self, count, opening=connect, **habits):
        fleet = Fleet(self.loop, self.endpoint, {name: opening(name) for name in names(count)}, Habits(**habits))
        self._devices.callback(fleet.close)
        return fleet

    def admits(self, fleet, *, within_s):
        """Run until the whole fleet is in, and fail if that takes too long."""
        self.loop.run_until_complete(asyncio.wait([fleet.all_in], timeout=within_s))
        assert not fleet.missing, f"{len(fleet.missing)} devices are still locked out"
        assert not fleet.refusals, f"devices were refused: {fleet.refusals}"

    # Results.

    def stored(self):
        """Return the payloads of all stored messages."""
        return bundles.stored(self, "all")

    def metric(self, name):
        return metrics._clients(self.broker)[name]

    def leftovers(self):
        """Close all devices, and return what the broker keeps of their connections without a garbage collection."""
        self._devices.close()
        self.run(30)
        slots = self.connections.slots
        kinds = (ServerConnection, AcceptedSocket)
        found = {
            "slots": len(slots._open),
            "buffered bytes": slots.buffered_bytes,
            "waiting logins": self.metric("logins_waiting"),
            "lines of addresses": len(self.connections.rate._lines),
            "objects": [type(each).__name__ for each in gc.get_objects(generation=0) if type(each) in kinds],
        }
        return {name: value for name, value in found.items() if value}

    def _cancel_tasks(self):
        self.loop.when_idle.clear()
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        self.run(0)

    def close(self):
        self._devices.close()
        self._parts.close()
