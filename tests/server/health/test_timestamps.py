"""`status` warns of readings without a usable timestamp, and of no other message."""

import json
import time

import pytest

from highway.broker.extensions.bridge_properties import FLAG_WILL
from highway.descriptions import DescribedField, Description
from highway.readings.decoding import as_columns
from highway.readings.undated import Cause, Undated, check_timestamps
from highway.server.health.kinds import ProblemKind
from tests.harness.broker_process import wait_until
from tests.harness.raw_client import RawClient
from tests.jetstream.processes import storage_of
from tests.server.health.running_site import DAY_S, METERS
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = IGNORE_PGPY

TIMED = METERS | {"time_field": "time"}
NOW_S = 1_700_000_000
LASTING = {"fields": {"kwh": {"alarm": {"above": 5, "for": "20m"}}}}
GERMAN = {"time": "13.03.2024 12:00", "kwh": 1}
FIELDS = (
    DescribedField("kwh", "kwh", "float"),
    DescribedField("online", "online", "boolean"),
    DescribedField("link", ("state", "value"), "text"),
)


def verdicts(payload, topic=b"meter/1", flags=0, **keys):
    messages = as_columns([(0, flags, 5, topic, b"", payload)])
    return [
        undated for _, undated in check_timestamps(messages, Description(time_field="time", **keys), {}, lambda ms: ms)
    ]


@pytest.mark.parametrize("fields", [(), FIELDS])
def test_only_readings_need_a_timestamp(fields):
    assert verdicts(b'{"kwh": 1, "time": 1700000000}', fields=fields) == [None]
    assert verdicts(b'{"kwh": 1, "time": 17}', fields=fields) == [Undated(5, Cause.INVALID, "17")]
    assert verdicts(b'{"kwh": 1}', fields=fields) == [Undated(5, Cause.MISSING)]
    assert verdicts(b'{"kwh": 1}', fields=fields, flags=FLAG_WILL) == []
    assert verdicts(b"true", b"shelly/online", fields=fields) == []
    for status in b"", b"Offline", b'{"online":true}', b'{"online":false}', b'{"state": "online", "uptime": 3}':
        assert verdicts(status, fields=fields) == []


def test_one_undated_reading_of_a_list_counts():
    assert verdicts(b'[{"kwh": 1}, {"kwh": 1, "time": 1700000000}]', readings=".") == [Undated(5, Cause.MISSING)]


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["embedded", "jetstream"])
def test_the_warning_outlasts_a_restart_and_ends_with_the_right_format(engine, site):
    storage = storage_of(site.new_nats_server()) if engine == "jetstream" else {}
    site.start(topics=[TIMED], storage=storage)
    site.publish(GERMAN, {"online": False})
    site.publish(GERMAN, topic="meter/2")
    for step in lambda: None, site.restart:
        step()
        wait_until(lambda: any("meter/1 (and 1 more)" in one.text for one in site.found(ProblemKind.UNDATED)))
    assert "'13.03.2024 12:00' in the field 'time' is not a valid time" in site.found(ProblemKind.UNDATED)[0].text

    site.write(topics=[TIMED | {"time_format": "%d.%m.%Y %H:%M"}], storage=storage)
    site.command("reload")
    site.publish({"kwh": 1}, topic="meter/3")
    wait_until(lambda: any("topic meter/3 get" in one.text for one in site.found(ProblemKind.UNDATED)))


@pytest.mark.slow
def test_a_node_warns_of_the_readings_of_another(site):
    site.start(topics=[TIMED], storage=storage_of(site.new_nats_server()))
    with site.other_node("other") as other, RawClient.connected(other.port, "sensor") as sensor:
        sensor.publish("meter/1", b'{"kwh": 1}')
        wait_until(lambda: site.found(ProblemKind.UNDATED))


@pytest.mark.slow
def test_the_warning_ends_after_a_day_also_in_the_log_of_one_topic(site):
    site.start(topics=[TIMED | {"per_topic": True}])
    site.publish(GERMAN)
    wait_until(lambda: site.found(ProblemKind.UNDATED))
    site.pass_time(DAY_S + 60)
    assert site.found(ProblemKind.UNDATED) == []


@pytest.mark.parametrize(
    ("ahead_s", "for_s", "field", "is_reported"),
    [
        (601, 7200, "kwh", True),
        (600, 1200, "kwh", False),
        (300, 120, "kwh", True),
        (60, 5, "kwh", False),
        (-3600, 120, "kwh", False),
        (3600, 120, "price", False),
    ],
)
@pytest.mark.parametrize("clock_step_ms", [0, -7_200_000, 7_200_000])
def test_a_clock_that_is_ahead_counts_if_it_can_hide_an_alarm(ahead_s, for_s, field, is_reported, clock_step_ms):
    commit_ms = NOW_S * 1000 - clock_step_ms
    payload = json.dumps([{"time": NOW_S + ahead_s, field: 1}, {"time": NOW_S - 9000, field: 1}]).encode()
    messages = as_columns([(0, 0, commit_ms, b"a", b"", payload)])
    description = Description(FIELDS, "time", readings=".")
    found = check_timestamps(messages, description, {FIELDS[0]: for_s * 1000}, lambda ms: ms + clock_step_ms)
    assert list(found) == [(b"a", Undated(commit_ms, Cause.AHEAD) if is_reported else None)]


def wait_for_warnings(site, *phrases):
    def are_all():
        texts = sorted(one.text for one in site.found(ProblemKind.UNDATED))
        return len(texts) == len(phrases) and all(map(str.__contains__, texts, phrases))

    wait_until(are_all)


@pytest.mark.slow
def test_each_cause_is_counted_separately_and_the_advice_ends_the_warning(site):
    site.start(topics=[TIMED | {"fields": {"kwh": {"alarm": {"above": 5}}}}])
    local_time = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(time.time() + 3600))
    for topic in "meter/3", "meter/4":
        site.publish({"kwh": 1, "time": local_time}, topic=topic)
    site.publish(GERMAN)
    site.publish({"kwh": 1}, topic="meter/2")
    undated = "meter/1 get their arrival time, because '13", "meter/2 get their arrival time, because they"
    wait_for_warnings(site, *undated)
    for key, value in ("time_zone", "+01:00"), ("alarm_time", "arrival"):
        site.write(topics=[TIMED | LASTING])
        site.command("reload")
        wait_for_warnings(site, *undated, "meter/3 (and 1 more) are dated in the future")
        assert any(key in one.text for one in site.found(ProblemKind.UNDATED))
        site.write(topics=[TIMED | LASTING | {key: value}])
        site.command("reload")
        wait_for_warnings(site, *undated)


@pytest.mark.slow
def test_a_senml_clock_that_is_ahead_is_reported_after_a_restart_until_it_is_set(site):
    site.start(topics=[METERS | LASTING | {"readings": "senml"}])
    site.publish([{"n": "kwh", "v": 1}], {"kwh": 1}, topic="meter/2")
    site.publish([{"n": "kwh", "v": 1, "t": time.time() + 3600}])
    site.restart()
    wait_for_warnings(site, "meter/1 are dated in the future")
    site.publish([{"n": "kwh", "v": 1, "t": time.time()}])
    wait_for_warnings(site)
