"""Nodes with many sessions, which run turn by turn in the process of the test.

All steps are small, and time slices count looks at the clock instead of time. A few hundred sessions therefore take
many turns, however fast the machine is.
"""

import asyncio
import gc
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

import highway
from highway.broker import Broker
from highway.broker.cluster import session_shares
from highway.broker.cluster.takeover import Takeover
from highway.foundations import turns
from highway.foundations.coroutines import run
from highway.jetstream import JetStream, clients, link, orphans, retention
from highway.storage import Durability, LogSettings
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.authenticator import EveryoneAuthenticator
from tests.harness.line_counter import lines_run
from tests.harness.scheduler import ManualScheduler
from tests.harness.timing import PATIENCE_S
from tests.jetstream.harness import JetStreamHarness, RealClock

MODEL = "sensor-model"
GRACE_S = 3600
_SOURCE = str(Path(highway.__file__).parent)
_LOOK_S = 0.0002
_CHUNK_BYTES = 4096


def name_of(number):
    return f"sensor-{number:05}"


def will_of(name):
    return f"status/{name}", b"gone", 1, False


class WorkClock(RealClock):
    """A clock whose monotonic time advances only when it is read."""

    now_s = 0.0

    def monotonic(self):
        self.now_s += _LOOK_S
        return self.now_s


class FleetNode(BrokerHarness):
    """One node, started as `highway serve` does it. `longest` has the most lines of one turn while `is_measured`."""

    def __init__(self, site):
        self.site = site
        self.engine = JetStreamHarness(site.server)
        self.storage = self.broker = None
        self.is_measured = False
        self.longest = 0
        self.turn_began = 0.0
        entries = ((b"#", "all", Durability.SAFE),)
        super().__init__(None, entries, clock=WorkClock(), will_grace_ms=GRACE_S * 1000)
        self.logs = [LogSettings("all", durability=Durability.SAFE, retention_bytes=site.retention_bytes)]
        # As in uvloop, the timers that one turn sets count from the start of that turn.
        self.scheduler = ManualScheduler(SimpleNamespace(monotonic=lambda: self.turn_began))
        site.nodes.append(self)

    def start(self):
        """Do nothing: a test calls `open_engine` and `start_broker`."""

    def open_engine(self):
        server, choose = self.site.server, lambda *_: (self.logs, None)
        opened = JetStream.open([server.url], [], clock=RealClock(), monitors=[server.monitor], choose_logs=choose)
        self.storage = self.engine.storage = self.complete(opened)
        return self

    def start_broker(self):
        def create():
            self.broker = Broker(self.settings, self.storage, self.scheduler, self.clock, EveryoneAuthenticator())

        self.scheduler.call_soon(create)
        self.site.run_until(lambda: self.broker)
        return self

    def turn(self):
        """Run one turn of the engine's event loop and of the broker's; return whether more work is ready."""
        loop = self.engine.loop

        def work():
            loop.call_soon(loop.stop)
            loop.run_forever()
            self.scheduler.turn()

        self.turn_began = self.clock.now_s = self.clock.now_s + 0.001
        if self.is_measured:
            self.longest = max(self.longest, lines_run(work, _SOURCE))
        else:
            work()
        return bool(loop._ready or self.scheduler.soon)

    def complete(self, work):
        task = self.engine.loop.create_task(work)
        self.site.run_until(task.done)
        return task.result()

    def settle(self):
        """Store this node's changes, and read those of the others."""
        self.site.run_until(lambda: not self.scheduler.soon)
        self.complete(self.storage.settle())
        self.complete(self.storage.cluster.refresh())
        self.site.run_until(lambda: not self.scheduler.soon)

    @property
    def is_loading(self):
        return self.broker.core.peers.has_unloaded_sessions

    def finish_loading(self):
        self.site.run_until(lambda: not self.is_loading)
        self.settle()
        return self

    def begin_login(self, name, *, clean=False, will=None):
        return self.unsettled(packets.connect(name, clean=clean, will=will))

    def login(self, name, **options):
        """Return a client that has got its CONNACK. `is_present` says whether its session existed."""
        client = self.begin_login(name, **options)
        self.site.run_until(lambda: client.link.written)
        first, _, client.is_present, code = client.link.written[:4]
        assert (first, code) == (0x20, 0)
        return client

    def publish(self, *messages):
        """Store (topic, payload) pairs."""
        office = self.login("office", clean=True)
        for topic, payload in messages:
            office.send(packets.publish(topic, payload, qos=1, packet_id=1))
        office.drop()

    def checkpoint(self):
        self.complete(self.storage._checkpoints.clients.update())

    def stop(self):
        """Stop in the order of `highway.server.lifecycle`."""

        async def close():
            self.storage.cluster.begin_leaving()
            closed = asyncio.get_running_loop().create_future()
            run(self.broker.clients.close_in_steps(), closed.set_result)
            await closed
            self.broker.close()
            await self.storage.close()

        self.complete(close())
        self.site.nodes.remove(self)

    def kill(self):
        self.site.nodes.remove(self)
        self.engine.kill()

    def expel(self, dead):
        self.complete(self.storage.cluster.nodes.expel(dead.storage.node, "it is dead"))


class Site:
    """A cluster on `server`. Use it as a context manager."""

    def __init__(self, server, retention_bytes=None):
        self.server = server
        self.retention_bytes = retention_bytes
        self.nodes = []  # the running ones
        self.held = self._reached = None
        self.patch = pytest.MonkeyPatch()

    def __enter__(self):
        patch = self.patch.setattr
        patch(turns, "time", WorkClock())
        patch(turns, "STEP_ITEMS", 20)
        patch(link.Link, "max_message_bytes", _CHUNK_BYTES)
        patch(link, "READ_BYTES", 4 * _CHUNK_BYTES)
        patch(orphans, "_AT_ONCE", 4)
        patch(orphans, "_BACKLOG_BYTES", _CHUNK_BYTES)
        patch(clients, "_AT_ONCE", 20)
        patch(clients, "_RETRY_S", 0.01)
        patch(session_shares, "_AT_ONCE", 20)
        patch(session_shares, "MIN_SURPLUS", 10)
        patch(retention, "_CHECK_S", 120.0)  # the tests say when retention runs
        patch(retention, "_ANSWER_S", 0.01)
        patch(retention, "_RETRY_S", 0.01)
        self._add_holds()
        return self

    def __exit__(self, *_):
        for harness in self.server.harnesses:
            harness.end()
        self.server.harnesses.clear()
        self.patch.undo()
        gc.collect()

    def _add_holds(self):
        read, store, for_each = orphans.read_clients, orphans.Orphans._store, Takeover._for_each_client

        async def pass_hold(phase, sleep):
            while self.held == phase:
                self._reached = phase
                await sleep(0.002)

        async def held_read(*arguments):
            await pass_hold("read", asyncio.sleep)
            return await read(*arguments)

        async def held_store(owner):
            await pass_hold("store", asyncio.sleep)
            await store(owner)

        async def held_for_each(takeover, call):
            if takeover._cluster.leads:
                await pass_hold("load" if call == takeover._load else "wills", takeover._core.sleep)
            await for_each(takeover, call)

        self.patch.setattr(orphans, "read_clients", held_read)
        self.patch.setattr(orphans.Orphans, "_store", held_store)
        self.patch.setattr(Takeover, "_for_each_client", held_for_each)

    def hold(self, phase):
        """Let a takeover pause before "read", "wills", "store" or "load". None lets it go on."""
        self.held, self._reached = phase, None

    def run_to_hold(self):
        self.run_until(lambda: self._reached)

    def run_until(self, condition):
        deadline = time.monotonic() + 4 * PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline, "the nodes don't get there"
            if not sum(node.turn() for node in list(self.nodes)):
                time.sleep(0.0005)  # all nodes wait for the server

    def new_node(self):
        return FleetNode(self).open_engine().start_broker().finish_loading()

    def store_fleet(self, size, *, with_wills=False):
        """Leave the sessions of `size` sensors behind a dead node: half in its checkpoint, and half in later appends.

        Each sensor subscribes to `cmd/NAME`.
        """
        node = self.new_node()
        model = node.login(MODEL, will=will_of(MODEL) if with_wills else None)
        model.send(packets.subscribe(1, (f"cmd/{MODEL}", 1)))
        if not with_wills:
            model.drop()
        keys = dict(node.storage.meta.clients[MODEL.encode()])
        node.storage.put([(key, None) for key in keys])
        for number in range(size):
            if number == size // 2:
                node.checkpoint()
            rename = partial(_renamed, name_of(number))
            node.storage.put([(rename(key), rename(value)) for key, value in keys.items()])
        node.complete(node.storage.settle())
        node.kill()

    def give_fleet_to_youngest(self, older_count):
        """Return running nodes, the oldest first. The last one has all sessions, which were at the only node before."""
        (first,) = self.nodes
        nodes = [self.new_node() for _ in range(older_count + 1)]
        names = [client.decode() for client in first.storage.meta.clients]
        moved = []
        nodes[-1].broker.core.peers._shares._take(names, moved.append)
        self.run_until(lambda: moved)
        assert moved == [len(names)]
        first.stop()
        for node in nodes:
            node.settle()
            node.finish_loading()
        return nodes


def _renamed(name, data):
    assert len(name) == len(MODEL)  # the stored values may have lengths
    return data.replace(MODEL.encode(), name.encode())
