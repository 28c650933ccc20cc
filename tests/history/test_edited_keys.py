"""A firmware update renames the keys of a sensor, in a real broker."""

import json

import pytest

from tests.harness.access import SiteBroker
from tests.harness.publisher import publish_all
from tests.history.answers import query
from tests.history.api import FIRST_S, get

pytestmark = pytest.mark.slow

ENTRY = {"topic": "room/#", "log": "room", "history": "3650d"}


def test_alarms_and_pages_read_each_path_of_a_list(tmp_path):
    entry = ENTRY | {"fields": {"temp": {"path": ["temperature", "t"], "alarm": {"above": 30}}}}
    with SiteBroker(tmp_path, topics=[entry]) as broker, broker.client("pager") as pager:
        pager.subscribe(("$highway/alarms/#", 0))
        for key, value, state in ("t", 40, "above"), ("temperature", 20, "ok"):
            publish_all(broker.port, "room/1", [json.dumps({key: value}).encode()])
            assert json.loads(pager.message().payload)["state"] == state
            values = get(broker, "values", topic="room/1")["values"]
            assert [(one["field"], one["number"]) for one in values] == [("temp", value)]
        assert get(broker, "sensors")["sensors"][0]["values"] == values


def test_earlier_time_keys_survive_a_restart_and_reach_a_backup(tmp_path):
    with SiteBroker(tmp_path, topics=[ENTRY | {"time_field": "time"}]) as broker:
        publish_all(broker.port, "room/1", [b'{"time": %d, "t": 1}' % FIRST_S])
    with SiteBroker(tmp_path, topics=[ENTRY | {"time_field": "ts"}]) as broker:
        broker.restart()
        assert len(broker.lines("the new time keys")) == 1
        assert [point["time"] for point in get(broker, "history", topic="room/1", field="t")] == [FIRST_S * 1000]
        assert broker.run("backup", "create", tmp_path / "backup").code == 0
    assert query(tmp_path / "backup", "select epoch(time) from readings") == ([(FIRST_S,)], "")
