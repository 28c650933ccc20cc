"""`status` warns of readings without a valid timestamp, and of no other message."""

import pytest

from highway.broker.extensions.bridge_properties import FLAG_WILL
from highway.descriptions import DescribedField, Description
from highway.readings.decoding import as_columns
from highway.readings.undated import Undated, check_timestamps
from highway.server.health.kinds import ProblemKind
from tests.harness.broker_process import wait_until
from tests.harness.raw_client import RawClient
from tests.jetstream.processes import storage_of
from tests.server.health.running_site import DAY_S, METERS
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = IGNORE_PGPY

TIMED = METERS | {"time_field": "time"}
GERMAN = {"time": "13.03.2024 12:00", "kwh": 1}
FIELDS = (
    DescribedField("kwh", "kwh", "float"),
    DescribedField("online", "online", "boolean"),
    DescribedField("link", ("state", "value"), "text"),
)


def verdicts(payload, topic=b"meter/1", flags=0, **keys):
    messages = as_columns([(0, flags, 5, topic, b"", payload)])
    return [undated for _, undated in check_timestamps(messages, Description(time_field="time", **keys))]


@pytest.mark.parametrize("fields", [(), FIELDS])
def test_only_readings_need_a_timestamp(fields):
    assert verdicts(b'{"kwh": 1, "time": 1700000000}', fields=fields) == [None]
    assert verdicts(b'{"kwh": 1, "time": 17}', fields=fields) == [Undated(5, "17")]
    assert verdicts(b'{"kwh": 1}', fields=fields) == [Undated(5, None)]
    assert verdicts(b'{"kwh": 1}', fields=fields, flags=FLAG_WILL) == []
    assert verdicts(b"true", b"shelly/online", fields=fields) == []
    for status in b"", b"Offline", b'{"online":true}', b'{"online":false}', b'{"state": "online", "uptime": 3}':
        assert verdicts(status, fields=fields) == []


def test_one_undated_reading_of_a_list_counts():
    assert verdicts(b'[{"kwh": 1}, {"kwh": 1, "time": 1700000000}]', readings=".") == [Undated(5, None)]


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


def test_the_warning_ends_after_a_day_also_in_the_log_of_one_topic(site):
    site.start(topics=[TIMED | {"per_topic": True}])
    site.publish(GERMAN)
    wait_until(lambda: site.found(ProblemKind.UNDATED))
    site.pass_time(DAY_S + 60)
    assert site.found(ProblemKind.UNDATED) == []
