"""Release 0.11.0 opens the data of stations that have had `add`, `circular` and a fixed offset."""

import json
from datetime import UTC, datetime

import pytest

from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.publisher import publish_all
from tests.history.api import get
from tests.jetstream.server import NatsServer
from tests.releases.programs import release_of
from tests.releases.stored import storage_of

RIVER = {"topic": "river/+", "log": "river", "time_field": "at"}
CORRECTED = {"level": {"add": 200, "alarm": {"above": 212.5}}, "wind": {"circular": True}}
PLAIN = {"level": {"alarm": {"above": 12.5}}, "wind": {}}
REMOVED = {"topic": "cellar", "log": "cellar", "fields": {"value": {"add": -273.15, "alarm": {"above": 30}}}}


def send(broker, levels_by_hour, topic="river/mill"):
    readings = [{"at": f"2025-07-01 {hour:02}:00", "level": level} for hour, level in levels_by_hour.items()]
    publish_all(broker.port, topic, [json.dumps(one).encode() for one in readings])


def open_alarms(broker):
    return {alarm["topic"] for alarm in get(broker, "alarms")["alarms"]}


def is_mill_flooded(broker, other_topic):
    """Raise an alarm on a new topic, which shows that all earlier readings are evaluated."""
    send(broker, {0: 99}, other_topic)
    wait_until(lambda: other_topic in open_alarms(broker))
    return "river/mill" in open_alarms(broker)


def switch_to(broker, program):
    assert broker.stop() == 0
    broker.program = program
    broker.start()


@pytest.mark.parametrize("engine", ["embedded", "jetstream"])
def test_0_11_0_continues_once_the_keys_are_removed(tmp_path, request, release_0_11_0, engine):
    settings = {}
    if engine == "jetstream":
        nats = NatsServer()
        request.addfinalizer(nats.end)
        settings["storage"] = storage_of(nats)
    topics = [RIVER | {"time_zone": "+01:00", "fields": CORRECTED}, REMOVED]
    with SiteBroker(tmp_path, topics=topics, **settings) as broker:
        publish_all(broker.port, "cellar", [b"280"])
        send(broker, {1: 13.11, 2: 10.42})
        assert is_mill_flooded(broker, "river/a")
        broker.reload(topics=[RIVER | {"time_zone": "Etc/GMT-1", "fields": PLAIN}])

        switch_to(broker, release_0_11_0)
        assert release_of(broker) == "0.11.0"
        points = get(broker, "history", topic="river/mill")
        assert [point["value"] for point in points] == [13.11, 10.42]
        assert points[0]["time"] == datetime(2025, 7, 1, tzinfo=UTC).timestamp() * 1000
        assert is_mill_flooded(broker, "river/b")
        send(broker, {3: 10.42})
        assert not is_mill_flooded(broker, "river/c")
    assert broker.lines("ERROR") == []


def test_a_flood_during_a_rollback_restarts_the_four_hours(tmp_path, release_0_11_0):
    with SiteBroker(tmp_path, topics=[RIVER | {"fields": PLAIN}]) as broker:
        current = broker.program
        send(broker, {1: 13.11, 2: 12.42})
        assert is_mill_flooded(broker, "river/a")
        switch_to(broker, release_0_11_0)
        send(broker, {7: 13.11})
        assert is_mill_flooded(broker, "river/b")
        switch_to(broker, current)
        send(broker, {8: 12.42, 11: 12.42})
        assert is_mill_flooded(broker, "river/c")
        send(broker, {12: 12.42})
        assert not is_mill_flooded(broker, "river/d")
    assert broker.lines("ERROR") == []
