"""The broker runs on an engine that has only the protocols' members of 0.9.0."""

import asyncio
from collections.abc import Mapping

import pytest

from highway.broker import Broker
from highway.storage_access.callbacks import scan
from tests.broker import harness as harnesses
from tests.broker.flood_protection import awaited_messages as awaited
from tests.harness import packets
from tests.releases.recorded import released


def members_of(protocol):
    """Return the names of a protocol's members in 0.9.0."""
    prefix = f"highway.storage.{protocol}."
    lines = released("signatures.txt", until="0.9.0")
    return {line.removeprefix(prefix).partition("(")[0] for line in lines if line.startswith(prefix)}


class Wrapper:
    """Passes the members of one protocol on to an object of the embedded engine, and has no others."""

    members = frozenset()

    def __init__(self, inner):
        vars(self)["inner"] = inner

    def __getattr__(self, name):
        if name not in self.members:
            raise AttributeError(f"{type(self).__name__} has no {name}")
        return getattr(self.inner, name)

    def __setattr__(self, name, value):
        setattr(self.inner, name, value)


class OwnTimes(Wrapper):
    members = members_of("Times")


class OwnLog(Wrapper):
    members = members_of("Log")


class OwnLogs(Mapping):
    def __init__(self, logs):
        self._logs, self._wrappers = logs, {}

    def __getitem__(self, name):
        return self._wrappers.setdefault(name, OwnLog(self._logs[name]))

    def __iter__(self):
        return iter(self._logs)

    def __len__(self):
        return len(self._logs)


class OwnEngine(Wrapper):
    members = members_of("Engine")

    def __init__(self, inner):
        super().__init__(inner)
        vars(self).update(time=OwnTimes(inner.time), logs=OwnLogs(inner.logs))


@pytest.fixture(autouse=True)
def _own_engine(monkeypatch):
    def with_own_engine(settings, storage, *others):
        return Broker(settings, OwnEngine(storage), *others)

    monkeypatch.setattr(harnesses, "Broker", with_own_engine)


@pytest.fixture
def harness(tmp_path):
    return harnesses.BrokerHarness(tmp_path)


def errors_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


def test_an_expired_session_is_ended(harness, caplog):
    harness.connect5("sensor", session_expiry_interval=10).drop()
    assert len(harness.broker.sessions) == 1
    for _ in range(3):
        harness.advance(30)
    assert (len(harness.broker.sessions), errors_in(caplog)) == (0, [])


def test_many_returning_clients_get_their_messages_without_an_error(harness, caplog):
    names = [f"sensor-{number}" for number in range(20)]
    for name in names:
        harness.connect(name, clean=False).send(packets.subscribe(1, (name, 1))).drop()
    publisher = harness.connect("publisher")
    for name in [*names, *["others"] * 200]:
        publisher.send(packets.publish(name, name.encode(), qos=1, packet_id=1))
    harness.restart()
    clients = [harness.unsettled(packets.connect(name, clean=False)) for name in names]
    harness.settle()
    assert [client.payloads() for client in clients] == [[name.encode()] for name in names]
    assert errors_in(caplog) == []


def test_a_log_is_scanned_from_the_disk(harness):
    harness.connect("publisher").send(packets.publish("a", b"1", qos=1, packet_id=1))
    harness.restart()
    log = harness.broker.core.storage.logs["other"]

    async def count():
        return sum([batch.count async for batch, _ in scan(log, range(1))])

    async def run():
        counting = asyncio.create_task(count())
        while not counting.done():
            await asyncio.sleep(0)
            harness.settle()
        return counting.result()

    assert asyncio.run(run()) == 1


@pytest.mark.parametrize("stop", ["settle", "restart"])
@pytest.mark.parametrize("retention_ms", [None, 86_400_000])
def test_a_size_limit_keeps_the_message_that_a_session_waits_for(tmp_path, stop, retention_ms):
    harness = awaited.start(tmp_path, retention_ms=retention_ms)
    awaited.sleep(harness)
    awaited.command(harness, b"open")
    getattr(harness, stop)()
    awaited.flood(harness)
    awaited.flood(harness)
    assert awaited.wake(harness) == ([b"open"], False)
