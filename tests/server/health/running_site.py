"""A whole broker in this process, with a clock that tests advance and a sink that notifies a local web server."""

import asyncio
import json
from contextlib import ExitStack, contextmanager

from highway import Broker
from highway.clock import SystemClock
from highway.server.health.watch import HealthWatch
from tests.harness.broker_process import SMALL_FILES, wait_until
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.patient_requests import outlast_takeovers
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S
from tests.jetstream.processes import storage_of, wait_until_loaded
from tests.jetstream.server import NatsServer
from tests.server.health.notifications import notify, told
from tests.sinks.servers import WebServer

DAY_S = 86_400
QUICK = {"reaper_interval": "100ms", "checkpoint_interval": "100ms", **SMALL_FILES}
METERS = {"topic": "meter/+", "log": "meter", "retention": "1h"}
TICKS = (
    "server.health.watch.LOOK_S",
    "server.health.timestamps.LOOK_S",
    "server.cluster.roster.CHECK_S",
    "server.bridges.TICK_S",
    "forwarding.forwarder.TICK_S",
    "sinks.database.TICK_S",
)


class Site(ExitStack):
    def __init__(self, folder, monkeypatch):
        super().__init__()
        self.folder, self.monkeypatch = folder, monkeypatch
        self.data = folder / "var/lib/highway"
        self.data.parent.mkdir(parents=True)
        self.web = self.enter_context(WebServer())
        self.mail = notify(folder, self.web, "mail")
        self.running = None
        self._ahead_s = 0
        self._servers = self.enter_context(ExitStack())
        self.callback(self.stop)
        monotonic, now_ms, start = SystemClock.monotonic, SystemClock.now_ms, HealthWatch.start

        def capture(watch):
            start(watch)
            if watch._reloader.settings.data_dir == self.data:
                self.watch, self.health, self.reloader = watch, watch._health, watch._reloader
                self.core, self._loop = watch._core, asyncio.get_running_loop()

        monkeypatch.setattr(HealthWatch, "start", capture)
        monkeypatch.setattr(SystemClock, "monotonic", staticmethod(lambda: monotonic() + self._ahead_s))
        monkeypatch.setattr(SystemClock, "now_ms", lambda clock: now_ms(clock) + round(self._ahead_s * 1000))
        monkeypatch.setattr(SystemClock, "synchronised_ms", lambda _: None)
        monkeypatch.setattr("highway.server.health.problems.CALM_S", (0.1,))
        outlast_takeovers(monkeypatch.setattr)
        monkeypatch.setattr("highway.broker.cluster.node.PAUSE_S", 120.0)  # a busy machine can stall the test's process
        for tick in TICKS:
            monkeypatch.setattr(f"highway.{tick}", 0.05)

    def write(self, sinks=(), **settings):
        listeners = {"local": {"port": 0}}
        usual = {"data_dir": str(self.data), "listeners": listeners, "topics": [METERS], "storage": QUICK}
        self.config = usual | settings | {"sinks": {"mail": self.mail, **dict(sinks)}}
        (self.folder / "highway.yaml").write_text(json.dumps(self.config))

    def start(self, **settings):
        self.write(**settings)
        self.restart()

    def new_nats_server(self, **settings):
        server = NatsServer(**settings)
        self._servers.callback(server.end)
        return server

    def start_as_node(self, **settings):
        self.nats = self.new_nats_server()
        self.start(storage=storage_of(self.nats), **settings)

    @contextmanager
    def other_node(self, name):
        with Broker(self.config | {"data_dir": str(self.folder / name)}) as node:
            wait_until_loaded(self)
            yield node

    def restart(self):
        self.stop()
        self.running = Broker(self.folder / "highway.yaml").__enter__()

    def stop(self):
        running, self.running = self.running, None
        if running is not None:
            running.__exit__()

    def call(self, function, *args):
        """Call a function in the broker's thread."""

        async def call():
            return function(*args)

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result(PATIENCE_S)

    def pass_time(self, seconds):
        def advance():
            self._ahead_s += seconds

        advance() if self.running is None else self.call(advance)

    @contextmanager
    def patched(self, *target_and_value):
        with self.monkeypatch.context() as patch:
            patch.setattr(*target_and_value)
            yield

    def publish(self, *readings, topic="meter/1"):
        with RawClient.connected(self.running.port, "sensor") as sensor:
            for reading in readings:
                sensor.publish(topic, json.dumps(reading).encode())

    def expire(self):
        """Let retention delete all messages of the meters."""
        log = self.core.storage.logs["meter"]
        self.call(log.drain)  # first, because a segment is sealed by its own age
        wait_until(lambda: not log.journal_bytes)
        self.pass_time(7200)
        wait_until(lambda: log.log_start_offset == log.log_end_offset)

    def http_sink(self, **settings):
        return {
            "topics": ["meter/+"],
            "backoff": "100ms",
            "http": {"url": f"http://{self.web.address}/rows"},
        } | settings

    def answer(self, **statuses):
        """Let the web server answer some paths with a status other than 200."""
        self.web.answer = lambda asked: (statuses.get(asked.path[1:], 200), {})

    def command(self, *words):
        result = highway(*words, "--data-dir", self.data)
        assert result.code == 0, result.err
        return result.out.decode()

    def get(self, path):
        return request(self.data / "admin.sock", path)

    def wait_for_counter(self, forwarder, counter, value):
        wait_until(lambda: self.call(self.reloader.bridges.by_name[forwarder].status)[counter] == value)
        self.call(self.reloader.bridges.by_name[forwarder].positions.store)

    def found(self, *kinds):
        return [one for one in self.call(self.health.findings) if one.kind in kinds or not kinds]

    def mails(self, words):
        return [line for line in told(self.web, "mail") if words in line]

    def settled_mails(self, words):
        """Return the mails once everything that is due now has been sent."""
        self.call(self.watch._look)
        wait_until(lambda: self.call(lambda: not self.reloader.bridges.urls["mail"]._told))
        return self.mails(words)
