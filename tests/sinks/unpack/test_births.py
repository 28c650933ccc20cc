"""Sparkplug's data is decoded with the birth before it, whatever has happened to the sink and to the log."""

from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from highway.sinks.unpack.births import Births, encode_declarations
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.http import ask
from tests.harness.sparkplug import INT16, metric, payload
from tests.sinks.unpack.conftest import ENTRIES, publish, sinks, stored, unpacked

SINKS = sinks(["in/spBv1.0/#"], format="sparkplug", to="out/{node}/{device}")


def birth(broker, name):
    publish(broker, "in/spBv1.0/g/NBIRTH/n", payload(metric(name, INT16, None, alias=1)))


def data(broker, value):
    publish(broker, "in/spBv1.0/g/NDATA/n", payload(metric(None, INT16, value, alias=1)))


def decoded(broker):
    unpacked(broker)
    return [one for reading in stored(broker)["out/n"] for one in reading.items() if one[0] not in ("online", "time")]


def command(broker, verb, *words):
    assert broker.run("sink", verb, "up", *words).code == 0
    if verb == "pause":
        wait_until(lambda: ask(broker, "bridges/up")["state"] == "paused")


@pytest.mark.slow
def test_births_are_found_at_the_first_start_after_seeks_and_after_a_move(new_broker):
    broker = new_broker()
    birth(broker, "first")
    data(broker, 1)
    broker.edit(sinks=SINKS)
    assert b'{"first":1,' in highway("sink", "test", "up", "-c", broker.config).out
    broker.reload()
    publish(broker, "in/spBv1.0/g/NCMD/n", b"no reading")
    data(broker, 2)
    assert decoded(broker) == [("first", 2)]

    command(broker, "pause")
    birth(broker, "second")
    command(broker, "seek", "--to", "latest")
    command(broker, "resume")
    data(broker, 3)
    assert decoded(broker) == [("first", 2), ("second", 3)]
    command(broker, "seek", "--to", "earliest")
    assert decoded(broker) == [("first", 2), ("second", 3), ("first", 1)]

    broker.reload(topics=[{"topic": "in/spBv1.0/#", "log": "moved"}, *ENTRIES])
    data(broker, 4)
    broker.restart()
    data(broker, 5)
    assert decoded(broker)[3:] == [("second", 4), ("second", 5)]
    assert unpacked(broker)["skipped"] == 0
    broker.edit(sinks={"new": SINKS["up"]})
    assert b'{"second":5,' in highway("sink", "test", "new", "-c", broker.config).out


@pytest.mark.slow
def test_a_birth_outlives_its_message_but_not_the_loss_of_unread_ones(new_broker):
    broker = new_broker(sinks=SINKS)

    @contextmanager
    def all_expired():
        """Shorten the retention only for a while, so that no later message expires before the sink reads it."""
        end = ask(broker, "logs/in")["high_watermark"]
        broker.edit(topics=[ENTRIES[0] | {"retention": "1s"}, ENTRIES[1]])
        assert broker.run("reload", "--allow-trim").code == 0
        wait_until(lambda: ask(broker, "logs/in")["log_start_offset"] >= end, every=0.1)
        yield
        broker.reload(topics=ENTRIES)
        assert ask(broker, "logs/in")["records"] == 0

    birth(broker, "first")
    unpacked(broker)
    broker.stop()
    broker.start().restart()  # a kill leaves unused offsets, which are no loss
    with all_expired():
        broker.restart()
    data(broker, 1)
    assert decoded(broker) == [("first", 1)]

    command(broker, "pause")
    birth(broker, "unread")
    with all_expired():
        command(broker, "resume")
    data(broker, 2)
    assert decoded(broker) == [("first", 1)]
    assert unpacked(broker)["skipped"] == 1
    birth(broker, "third")
    data(broker, 3)
    assert decoded(broker) == [("first", 1), ("third", 3)]


def test_a_birth_is_forgotten_only_when_its_successor_is_deleted():
    keys = {}
    meta = SimpleNamespace(get=keys.get, items=lambda _: [item for item in keys.items() if item[1] is not None])
    births = Births(meta, "up")
    for device, offset in [("", 10), ("d", 11), ("", 20), ("d", 21), ("d", 30)]:
        births.add("n", device, "log", offset, None, encode_declarations([(f"at {offset}", None, INT16)]))

    def kept(start):
        births.prune({"log": start})
        keys.update(births.take_changes())
        loaded = Births(meta, "up")
        found = {loaded.last_below("n", device, offset) for device in ("", "d") for offset in range(40)} - {None}
        assert len(meta.items(b"")) == 2 * len(found)  # each with its metrics
        return sorted(birth.offset for birth in found)

    assert [kept(start) for start in (20, 21, 31)] == [[10, 11, 20, 21, 30], [20, 21, 30], [20, 30]]


def test_retention_forgets_a_device_that_a_rebirth_left_out_only_after_its_death():
    births = Births(SimpleNamespace(items=lambda _: ()), "up")
    for device, offset in [("", 10), ("d", 11), ("", 20)]:
        births.add("n", device, "log", offset, None, b"[]")
    births.prune({"log": 25})
    births.set_end("n", "d", births.last("n", "d", 30), 30)
    for start, kept in (30, ["d"]), (31, []):
        births.prune({"log": start})
        assert list(births.devices_of("n")) == kept
