"""Last values and charts find a past that only a history has, under the keys of its time."""

import time

import pytest

from highway.broker.history_logs import history_log_of
from highway.storage_access.callbacks import scan
from tests.harness.http import request
from tests.history.edited_site import site  # noqa: F401  a fixture

pytestmark = pytest.mark.slow

NOW_S = int(time.time())
KEPT = {"retention": "1d", "history": "1y"}
TANKS = {"topic": "tank/+", "log": "tanks", "time_field": "ts", "only_changes": True, **KEPT}


def values(broker, topic):
    return {one["field"]: one["value"] for one in broker.get(f"values?topic={topic}")["values"]}


def test_a_held_value_under_the_old_key_is_found_in_its_block(site):  # noqa: F811
    site.restart({**TANKS, "fields": ["pump", "m"]})
    site.publish("tank/1", [{"ts": NOW_S - 60, "m": 1.5}])
    site.pass_days(3)
    site.publish("tank/1", [{"ts": NOW_S + 3 * 86_400, "pump": 1}])
    old = {
        "until": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(NOW_S)),
        "fields": {"level": {"path": "m", "scale": 100}},
    }
    site.reload({**TANKS, "fields": ["pump", "level"], "corrections": [old]})
    assert site.storage.logs["tanks"].log_start_offset == 1
    assert values(site, "tank/1") == {"pump": 1, "level": 150}


@pytest.mark.parametrize("apply", ["reload", "restart"])
def test_the_history_of_other_gets_the_times_of_a_late_entry(site, apply):  # noqa: F811
    other = {"topic": "#", "log": "other", **KEPT}
    site.restart(other)
    site.publish("tank/1", [{"rows": [{"ts": NOW_S - 7200, "cm": 10}, {"ts": NOW_S - 3600, "cm": 20}]}])
    site.pass_days(0)
    getattr(site, apply)({**TANKS, "readings": "rows", "fields": {"level": {"path": "cm", "scale": 0.01}}}, other)
    for days in 0, 3:
        site.pass_days(days)
        points = site.get("history?topic=tank/1&field=level&points=all&from=earliest")
        assert [(one["time"] // 1000, one["value"]) for one in points] == [(NOW_S - 7200, 0.1), (NOW_S - 3600, 0.2)]
        assert values(site, "tank/1")["level"] == 0.2
    assert site.storage.logs["other"].log_start_offset == 1


@pytest.mark.parametrize("apply", ["reload", "restart"])
def test_the_history_of_other_keeps_its_times_when_the_firmware_renames_the_timestamp(site, apply):  # noqa: F811
    other = {"topic": "#", "log": "other", **KEPT}
    site.restart(other)
    site.publish("tank/1", [{"ts": NOW_S - 7200, "level": 1}])
    site.reload(TANKS, other)
    site.publish("tank/1", [{"ts": NOW_S - 3600, "level": 2}])
    site.pass_days(0)
    getattr(site, apply)({**TANKS, "time_field": "at"}, other)
    for days in 0, 3:
        site.pass_days(days)
        points = site.get("history?topic=tank/1&field=level&points=all&from=earliest")
        assert [one["time"] // 1000 for one in points] == [NOW_S - 7200, NOW_S - 3600]


def test_a_former_log_without_messages_can_get_its_entry_back(site):  # noqa: F811
    site.restart({**TANKS, "fields": ["level"]})
    site.publish("tank/1", [{"ts": NOW_S, "level": 1}])
    renamed = {**TANKS, "log": "new", "fields": ["level"]}
    site.reload(renamed)
    site.pass_days(3)
    site.restart(renamed)
    site.reload({**TANKS, "topic": "unused/tanks", "fields": {"level": {"scale": 100}}}, renamed)
    assert values(site, "tank/1") == {"level": 100}


def test_the_last_value_in_a_history_is_newer_than_a_message_in_other(site):  # noqa: F811
    site.restart()
    site.publish("tank/1", [{"ts": NOW_S - 60, "level": 1}])
    site.reload({**TANKS, "fields": ["level"]})
    site.publish("tank/1", [{"ts": NOW_S, "level": 2}])
    site.pass_days(3)
    assert values(site, "tank/1") == {"level": 2}
    site.restart({**TANKS, "log": "new", "fields": ["level"]})
    assert values(site, "tank/1") == {"level": 2}


def test_an_edit_takes_no_older_message_in_other_for_a_held_value_that_has_expired(site):  # noqa: F811
    def tanks(*corrections):
        fields = {"level": {"alarm": {"above": 100}}}
        return {
            "topic": "tank/+",
            "retention": "1d",
            "only_changes": True,
            "fields": fields,
            "corrections": list(corrections),
        }

    def has_alarm():
        return bool(request(site.files.data / "admin.sock", "/api/v1/alarms").json()["alarms"])

    site.restart()
    site.publish("tank/1", [{"level": 120}])
    site.pass_days(1)
    site.reload(tanks())
    epochs = site.reloader.bridges.monitor.values._epochs
    site.publish("tank/1", [{"level": 130}])
    site.wait_until(lambda: has_alarm() and len(epochs.all) == 1)
    site.publish("tank/1", [{"level": 90}])
    site.wait_until(lambda: not has_alarm())
    site.pass_days(3)
    site.reload(tanks({"topic": "tank/1", "fields": {"level": {"add": 1}}}))
    site.wait_until(lambda: len(epochs.all) == 1)
    assert not site.get("values?topic=tank/1")["pending"]
    assert not site.get("alarms")["alarms"]


@pytest.mark.parametrize("apply", ["reload", "restart"])
def test_only_an_entry_for_a_stored_topic_makes_the_history_of_other_write_its_blocks_again(site, apply):  # noqa: F811
    def blocks_after(*entries):
        getattr(site, apply)(*entries, other)
        site.pass_days(0)
        assert site.get("status")["history"][-1]["lag_records"] == 0
        history = site.storage.logs[history_log_of("other")]
        return site._run(count_blocks(history))

    async def count_blocks(history):
        found = [batch.columns() async for batch, _ in scan(history, range(history.log_end_offset))]
        return len(
            {offset for one in found for offset, topic in zip(one.offsets, one.topics, strict=True) if topic == b"door"}
        )

    other = {"topic": "#", "log": "other", **KEPT}
    unrelated = [{"topic": f"new{number}/+", "time_field": "ts"} for number in range(2)]
    tanks = {"topic": "tank/+", "time_field": "ts"}
    site.restart(other)
    site.publish("door", [{"open": 1}])
    site.publish("tank/1", [{"ts": NOW_S - 7200, "level": 1}])
    site.pass_days(0)
    assert blocks_after(unrelated[0]) == 1
    assert blocks_after(unrelated[0], tanks) == 2
    assert blocks_after(*unrelated, tanks) == 2
    assert blocks_after({"topic": "tank/2"}, tanks) == 2
    assert blocks_after({"topic": "tank/1"}, tanks) == 3
    assert blocks_after() == 3


def test_a_held_value_in_the_history_of_an_emptied_log_is_newer_than_one_in_other(site):  # noqa: F811
    tanks = {**TANKS, "fields": ["level", "pump"]}
    site.restart()
    site.publish("tank/1", [{"ts": NOW_S - 60, "level": 1}])
    site.reload(tanks)
    site.publish("tank/1", [{"ts": NOW_S, "level": 2}])
    site.pass_days(3)
    site.restart({**tanks, "log": "new"})
    site.publish("tank/1", [{"ts": NOW_S + 60, "pump": 1}])
    assert values(site, "tank/1") == {"level": 2, "pump": 1}


@pytest.mark.parametrize("has_message", [True, False])
def test_a_held_value_from_before_a_topic_left_its_log_is_older_than_one_from_meanwhile(site, has_message):  # noqa: F811
    tanks = {"topic": "tank/+", "log": "tanks", "only_changes": True, "fields": ["level", "pump"], **KEPT}
    for entries, reading in (
        ([], {"level": 1}),
        ([{**tanks, "topic": "tank/1", "log": "own"}], {"level": 2}),
        ([], {"pump": 1}),
    ):
        site.restart(*entries, tanks)
        site.publish("tank/1", [reading])
        site.pass_days(0 if has_message and "pump" in reading else 3)
    assert values(site, "tank/1") == {"level": 2, "pump": 1}
