"""A PLC with hundreds of alarm bits costs as much as the same alarms on many sensors."""

import pytest

from highway.alarms.values import sensors
from highway.broker.publishing.dispatcher import Dispatcher
from highway.errors import StorageError


def bits(count, value):
    return {f"bit{number}": value for number in range(count)}


def plcs(count):
    return {"topic": "plc/+", "log": "plc", "only_changes": True, "fields": bits(count, {"alarm": {"above": 0}})}


def told(site):
    return [(one["topic"], one["field"], one["state"]) for one in site.alarms()]


@pytest.fixture
def appends(site, monkeypatch):
    """The number of messages and the stored keys of each append to the log of the alarms."""
    found = []
    log_class = type(site.harness.storage.logs["other"])
    append = log_class.append

    def record(log, topics, flags, properties, payloads, durability, puts):
        if log.name == "_alarms":
            found.append((len(payloads), [key for key, _ in puts if key.startswith(sensors.SENSORS)]))
        return append(log, topics, flags, properties, payloads, durability, puts)

    monkeypatch.setattr(log_class, "append", record)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("readings", [[bits(50, 1)], [{name: 1} for name in bits(50, 1)]], ids=["together", "singly"])
def test_a_sensor_is_stored_once_for_all_its_alarms_in_a_batch(site, appends, readings):
    site.reload(plcs(50))
    site.send("plc/1", *readings)
    assert told(site) == [("plc/1", name, "above") for name in bits(50, 1)]
    assert appends == [(50, [b"V/s\0plc/1"])]
    site.kill()
    assert told(site) == []
    assert [alarm.field for alarm in site.values.open[b"plc/1"]] == sorted(bits(50, 1))


def test_a_flood_of_alarms_is_appended_in_parts_that_end_with_a_reading(site, appends, monkeypatch):
    monkeypatch.setattr(sensors, "_BATCH_ALARMS", 15)
    site.reload(plcs(10))
    site.send("plc/1", *[bits(10, number % 2) for number in range(1, 6)])
    assert [state for _, _, state in told(site)] == (["above"] * 10 + ["ok"] * 10) * 2 + ["above"] * 10
    assert [count for count, _ in appends] == [20, 20, 10]


@pytest.mark.interpreted("plants a fault in compiled code")
def test_a_refused_topic_neither_loses_nor_repeats_the_alarms_of_another(site, monkeypatch):
    add_own = Dispatcher.add_own

    def refuse_the_second(dispatcher, topic_name, *others):
        if topic_name.endswith(b"2"):
            raise StorageError("its log is full")
        add_own(dispatcher, topic_name, *others)

    site.reload(plcs(2))
    site.send("plc/1", {"bit0": 1})
    site.send("plc/2", {"bit0": 1})
    site.send("plc/1", {"bit1": 1})
    with monkeypatch.context() as patch:
        patch.setattr(Dispatcher, "add_own", refuse_the_second)
        first = told(site)
        assert site.values.problems() == ["Alarms on values are held up: its log is full"]
    assert sorted(first + told(site)) == [
        ("plc/1", "bit0", "above"),
        ("plc/1", "bit1", "above"),
        ("plc/2", "bit0", "above"),
    ]
