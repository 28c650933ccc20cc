"""A full device list gives up the topics that least resemble a sensor."""

import time
from unittest import mock

import pytest

from highway import Broker
from highway.alarms.silence import eviction
from highway.alarms.silence.device_file import DEVICES, StoredDevices, read_devices, write_devices
from highway.broker.devices import Device
from tests.harness.broker_process import SMALL_FILES, wait_until
from tests.harness.http import request
from tests.harness.raw_client import RawClient

pytestmark = pytest.mark.slow

LIMIT = 400
TOPICS = [{"topic": "meter/+", "log": "meters", "fields": ["kwh"]}, {"topic": "road/+", "silent_after": "1d"}]
PERIODIC = (60_000,) * 5


@pytest.fixture
def broker(tmp_path, monkeypatch):
    monkeypatch.setattr("highway.alarms.silence.watch.CHECK_S", 0.01)
    monkeypatch.setattr("highway.alarms.silence.eviction._STEP_TOPICS", 7)
    monkeypatch.setattr("highway.broker.devices.MAX_TOPICS", LIMIT)
    broker = Broker({"topics": TOPICS, "storage": SMALL_FILES}, data_dir=tmp_path)
    with broker, RawClient.connected(broker.port, "gateway") as gateway:
        gateway.publish("config/0", b"1", retain=True)
    return broker


def topics(prefix, count, *, clients=1, intervals_ms=()):
    return [(f"{prefix}/{number}", f"client-{number % clients}", intervals_ms) for number in range(count)]


def names(rows):
    return {name for name, _, _ in rows}


def listed_after_start(broker, data_dir, rows):
    """Store a list of `rows`, the oldest first. Return the topics that the broker has once it isn't full."""
    stored = StoredDevices(ends=read_devices(data_dir / DEVICES).ends)
    for last_ms, (name, client_id, intervals_ms) in enumerate(rows, start=int(time.time() - 7200) * 1000):
        device = Device(name.encode(), last_ms, client_id, last_ms)
        device.intervals_ms = intervals_ms
        stored.topics.append(device)
    write_devices(data_dir / DEVICES, stored)

    def ask():
        return request(data_dir / "admin.sock", f"/api/v1/devices?limit={LIMIT}").json()

    with mock.patch.object(eviction, "logger", wraps=eviction.logger) as logger, broker:
        # The list has space after an eviction's first step, but only the warning marks its end.
        wait_until(lambda: logger.warning.called and ask()["complete"])
        return {row["topic"] for row in ask()["devices"]}


KEPT = {
    "dead sensors": topics("farm", 20, clients=20, intervals_ms=PERIODIC),
    "a gateway with most of the list": topics("farm", 390, intervals_ms=PERIODIC),
    "two daily reports": topics("farm", 20, intervals_ms=(86_400_000,)),
    "one report of described sensors": topics("meter", 300),
    "one report of watched sensors": topics("road", 20),
    "one report of a sensor with its own connection": [("farm/1", "probe", ())],
    "one retained message": topics("config", 1),
}


@pytest.mark.sampled
@pytest.mark.parametrize("kept", KEPT.values(), ids=KEPT)
def test_request_ids_leave_before_older_topics(broker, tmp_path, kept):
    requests = topics("rpc", LIMIT - len(kept), clients=4)
    listed = listed_after_start(broker, tmp_path, kept + requests)
    assert names(kept + requests[-1:]) <= listed
    assert "rpc/0" not in listed


@pytest.mark.sampled
@pytest.mark.parametrize(
    "requests",
    [topics("rpc", 380, clients=380), topics("meter", 380), topics("rpc", 380, intervals_ms=(40,))],
    ids=["random client ids", "under a described entry", "two quick replies"],
)
def test_exactly_the_older_half_leaves_and_the_log_names_one(broker, tmp_path, requests, caplog):
    sensors = KEPT["dead sensors"]
    assert listed_after_start(broker, tmp_path, sensors + requests) == names(sensors + requests[190:])
    (line,) = (record for record in caplog.records if "190 topics that were used once" in record.getMessage())
    assert requests[95][0] in str(vars(line))


def test_a_client_that_repeats_its_invented_topics_displaces_no_new_sensor(broker, tmp_path):
    sensors = [("farm/1", "new", ()), ("farm/2", "dead", PERIODIC)]
    invented = topics("x", LIMIT - 2, intervals_ms=PERIODIC)
    assert listed_after_start(broker, tmp_path, sensors + invented) == names(sensors + invented[199:])


def test_stored_sensors_are_merged_into_a_list_that_request_ids_have_filled(broker, tmp_path):
    sensors = KEPT["dead sensors"]
    assert names(sensors) <= listed_after_start(broker, tmp_path, topics("rpc", 2 * LIMIT) + sensors)


FEW_TIMES = (20_000, 90_000)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "kept",
    [
        topics("farm", 60, clients=60, intervals_ms=PERIODIC[:3]),
        topics("door", 60, intervals_ms=(10_000, 70_000, 900_000, 30_000, 200_000)),
        topics("meter", 60, intervals_ms=FEW_TIMES),
        topics("new", 30, clients=30),
    ],
    ids=["periodic", "five samples", "described", "a few new sensors"],
)
def test_job_topics_leave_before_older_sensors(broker, tmp_path, kept, caplog):
    jobs = topics("job", LIMIT - len(kept), clients=4, intervals_ms=FEW_TIMES)
    assert listed_after_start(broker, tmp_path, kept + jobs) == names(kept + jobs[len(jobs) // 2 :])
    assert "topics that were used a few times" in caplog.text


def test_request_ids_leave_before_doors_that_have_opened_and_closed(broker, tmp_path):
    doors = topics("door", 300, intervals_ms=(20_000,))
    assert names(doors) <= listed_after_start(broker, tmp_path, doors + topics("rpc", 100, clients=100))
