"""Follow each recipe of docs/site-changes.md as it is written. Sensors measure known values, and each counts once."""

import json
import re
import shlex
import shutil
from datetime import UTC, datetime
from random import Random

import pytest
import yaml

from tests.harness.access import SiteBroker
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import highway, output_of
from tests.harness.databases import Postgresql
from tests.harness.guides import ROOT, Terminal, blocks, commands_of, section
from tests.harness.http import ask

pytestmark = pytest.mark.slow

PAGE = (ROOT / "docs/site-changes.md").read_text("utf-8")
GATEWAYS = (ROOT / "docs/gateways.md").read_text("utf-8")
LATE, PROBE, FIRMWARE, BAD_WEEK, MOVED, DATABASE, SIGN = (
    section(PAGE, title) for title in re.findall(r"(?m)^## (.+)", PAGE) if title != "Rare cases"
)
SEGMENT_BYTES = 65_536


class Site(BrokerProcess):
    """A broker with the files `topics.yaml` and `conf.d`, whose segments are small enough to expire in a test."""

    def __init__(self, directory):
        super().__init__(directory)
        self.write_config({"topics": "topics.yaml", "defaults": {"segment_bytes": f"{SEGMENT_BYTES}B"}})
        (directory / "conf.d").mkdir()
        self.write("topics.yaml", "[]")

    def write(self, name, text):
        (self.directory / name).write_text(text, "utf-8")

    def reload_with(self, *entries):
        self.write("topics.yaml", json.dumps(entries))
        output_of("reload")

    def send(self, topic, *contents):
        with self.client("sensor") as sensor:
            for content in contents:
                sensor.publish(topic, json.dumps(content).encode())

    def chart(self, topic, field, more="points=all"):
        return [point["value"] for point in ask(self, f"history?topic={topic}&field={field}&{more}")]

    def expire(self, log, filler_topic):
        """Delete the messages that a log has now. The fillers are binary, so they have no values."""
        for seed in range(2):
            with self.client("camera") as camera:
                camera.publish(filler_topic, b"\xff\0" + Random(seed).randbytes(2 * SEGMENT_BYTES))
            self.stop()
            self.start()
        assert b"nothing to delete" not in output_of("retention", "trim", log, "--before", "-1", "--apply")


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Site(tmp_path) as broker:
        yield broker


def follow(broker, console):
    """Run the commands of a block at a broker, and compare the output that the page shows."""
    for command, shown in commands_of(console):
        match shlex.split(command):
            case ["systemctl", "stop", "highway"]:
                broker.stop()
            case ["systemctl", "start", "highway"]:
                broker.start()
            case ["highway", *words]:  # in this process, which saves the start of Python
                printed = output_of(*words).decode().splitlines()
                assert not shown or without_ids_and_ages(printed) == without_ids_and_ages(shown), command
            case _:
                Terminal(broker.directory, broker.port).run(command)


def without_ids_and_ages(lines):
    return [re.sub(r"\b([0-9a-f]{20}|[\d.]+ (ms|s|h))\b", "?", line).split() for line in lines]


def quoted(recipe, start):
    """Return the YAML or JSON in a recipe's sentences that begins with `start`."""
    (found,) = (code for code in re.findall(r"(?<!`)`([^`\n]+)`", recipe) if code.startswith(start))
    return found


def entry_of(recipe, *, without=None):
    """Return the recipe's topic entry. Its dates stay texts."""
    (entry,) = yaml.load(blocks(recipe, "yaml")[0], yaml.BaseLoader)
    return {key: value for key, value in entry.items() if key != without}


def sql(statement):
    return [tuple(json.loads(row).values()) for row in output_of("query", "--json", statement).splitlines()]


def december(day, time="12:00"):
    return f"2026-12-{day:02}T{time}Z"


def test_a_late_entry_describes_the_first_weeks_and_they_outlast_their_messages(site):
    def limits_of_other():
        other = ask(site, "logs/other")
        return other["retention_ms"], other["retention_bytes"]

    site.send("tank/1", json.loads(quoted(LATE, '{"ts"')))
    built_in = limits_of_other()
    entry, other = blocks(LATE, "yaml")
    site.write("topics.yaml", entry)
    site.write(quoted(LATE, "conf.d/"), other)
    follow(site, *blocks(LATE, "console"))
    site.send("tank/1", {"ts": december(20), "level": 1500})
    assert limits_of_other() == built_in

    def answers():
        return site.chart("tank/1", "level"), sql("select day(time), level from readings where level > 0 order by 1")

    assert answers() == ([1.25, 1.5], [(1, 1.25), (20, 1.5)])
    site.expire("other", "camera")
    assert sql("select log from readings where level > 0 and log_offset is null") == [("other",)]
    assert answers() == ([1.25, 1.5], [(1, 1.25), (20, 1.5)])


def test_a_calibration_corrects_one_probe_in_its_log(site):
    site.reload_with(entry_of(PROBE, without="corrections"))
    site.send("cold/1", {"temp": 0})
    site.send("cold/2", {"temp": 0.4})
    site.write("topics.yaml", *blocks(PROBE, "yaml"))
    follow(site, *blocks(PROBE, "console"))

    for topic in "cold/2", "cold/1":
        site.send(topic, {"temp": 8.2})
    wait_until(lambda: ask(site, "alarms")["alarms"])
    assert [alarm["topic"] for alarm in ask(site, "alarms")["alarms"]] == ["cold/1"]
    assert (site.chart("cold/1", "temp"), site.chart("cold/2", "temp")) == ([0, 8.2], [0, 7.8])
    assert sql("select log, count(*) from readings group by log") == [("cold", 4)]


def send_wind(site, station, day):
    """Send 10 m/s just before and at the update, which is at 14:00 in Berlin."""
    old, new = (json.loads(quoted(FIRMWARE, start)) for start in ('{"kmh"', '{"wind"'))
    site.send(f"road/{station}/wind", {"ts": december(day, "12:59"), **old}, {"ts": december(day, "13:00"), **new})


@pytest.mark.parametrize("was_described", [True, False], ids=["an entry for the old firmware", "no entry"])
def test_both_firmwares_give_the_true_wind(site, was_described):
    if was_described:
        site.reload_with(
            entry_of(FIRMWARE, without="corrections") | {"fields": {"wind": {"path": "kmh", "unit": "km/h"}}}
        )
    send_wind(site, "st1", 8)
    send_wind(site, "st2", 10)
    site.write("topics.yaml", *blocks(FIRMWARE, "yaml"))
    follow(site, *blocks(FIRMWARE, "console"))
    site.send("road/st1/wind", {"ts": december(1), "kmh": 18})  # backfill

    assert (site.chart("road/st1/wind", "wind"), site.chart("road/st2/wind", "wind")) == ([5, 10, 10], [10, 10])
    assert sql("select count(*), sum(wind) from readings") == [(5, 45)]


def test_the_variants_for_new_firmware_keep_the_unit(site):
    entry = entry_of(FIRMWARE, without="corrections")
    correction = yaml.load(quoted(FIRMWARE, "{from:"), yaml.BaseLoader)
    site.reload_with(entry | {"fields": {"wind": {"path": "kmh", "unit": "km/h"}}, "corrections": [correction]})
    send_wind(site, "st1", 8)
    assert site.chart("road/st1/wind", "wind") == [36, 36]

    site.send("road/st3/wind", {"ts": december(1), "speed": 3}, {"ts": december(2), "wind": 4})
    site.reload_with(entry | {"fields": yaml.safe_load(quoted(FIRMWARE, "wind: "))})
    assert site.chart("road/st3/wind", "wind") == [3, 4]


def test_a_former_log_with_another_unit_is_converted_as_the_guide_to_queries_says(site):
    former = entry_of(FIRMWARE, without="corrections") | {"fields": {"wind": {"path": "kmh", "unit": "km/h"}}}
    present = entry_of(FIRMWARE, without="corrections") | {"log": "wind2"}
    site.reload_with(former)
    site.send("road/st1/wind", {"ts": december(1), "kmh": 18})
    site.reload_with(present)
    site.send("road/st1/wind", {"ts": december(2), "wind": 10})
    assert ask(site, "history?topic=road/st1/wind&field=wind")["status"] == 422

    converted = {"wind": {"path": "kmh", "scale": 1 / 3.6, "unit": "m/s"}}
    site.reload_with(present, former | {"topic": "unused", "fields": converted})
    assert site.chart("road/st1/wind", "wind") == [5, 10]


def test_a_bad_week_loses_only_its_own_values(site):
    site.reload_with(entry_of(BAD_WEEK, without="corrections"))
    dry = [december(7, "00:00"), *map(december, range(8, 13)), december(13, "23:59")]
    values = {december(6, "23:59"): 6.5, **dict.fromkeys(dry, 1), december(14, "00:00"): 7.5}
    site.send("pond/3", *({"ts": time, "ph": ph, "temp": 4} for time, ph in values.items()))
    site.send("pond/4", {"ts": december(9), "ph": 8})
    site.write("topics.yaml", *blocks(BAD_WEEK, "yaml"))
    follow(site, *blocks(BAD_WEEK, "console"))

    assert (site.chart("pond/3", "ph"), site.chart("pond/4", "ph")) == ([6.5, 7.5], [8])
    assert site.chart("pond/3", "temp") == [4] * 9
    site.reload_with(entry_of(BAD_WEEK, without="corrections"))
    assert site.chart("pond/3", "ph") == list(values.values())


def send_meter(site, topic, days):
    """The meter counts watt-hours, and shows as many kWh as the day's number."""
    site.send(topic, *({"ts": december(day), "kwh": 1000 * day} for day in days))


def test_consumption_is_interpolated_across_a_bad_period(site):
    bad = {"from": "2026-12-02", "until": "2026-12-04", "fields": {"kwh": {"valid": False}}}
    site.reload_with(entry_of(MOVED) | {"corrections": [bad]})
    send_meter(site, "meter/a/energy", [1, 4])
    site.send("meter/a/energy", {"ts": december(3), "kwh": 999_000})
    assert site.chart("meter/a/energy", "kwh", "aggregate=consumption&step=1d") == [0.5, 1, 1, 0.5]


def test_moved_meters_have_one_series_each(site):
    former = entry_of(MOVED) | {"topic": "old/+/kwh", "log": "old"}
    site.reload_with(former)
    for name in "ab":
        send_meter(site, f"old/{name}/kwh", [1])
    site.expire("old", "old/camera/kwh")
    for name in "ab":
        send_meter(site, f"old/{name}/kwh", [2])
    site.write("topics.yaml", blocks(MOVED, "yaml")[0] + f"- {json.dumps(former)}\n")
    output_of("reload")
    for name in "ab":
        send_meter(site, f"meter/{name}/energy", [5, 6])
    copy, erase = blocks(MOVED, "console")
    totals = "select topic, count(*), sum(kwh) from readings where kwh > 0 group by all order by all"
    joined = [("meter/a/energy", 4, 14), ("meter/b/energy", 4, 14)]

    for _attempt in range(2):
        follow(site, copy)
        assert site.chart("meter/%2B/energy", "kwh", "aggregate=consumption") == [5, 5]
        assert sql(totals) == [*joined, ("old/a/kwh", 2, 3), ("old/b/kwh", 2, 3)]  # the limit that the page states
    follow(site, erase)
    assert site.chart("%23", "kwh", "aggregate=consumption") == [5, 5]
    assert sql(totals) == joined


def test_a_new_database_gets_each_reading_once_although_messages_expire_meanwhile(site, monkeypatch):
    monkeypatch.setenv("PGPASSWORD", "secret")
    monkeypatch.setenv("PSQLRC", "/dev/null")
    topic, filler_topic = "meter/a/energy", "meter/camera/energy"
    site.reload_with(entry_of(MOVED))
    site.write("logger.csv", f"ts,kwh\n{december(1)},1\n")
    output_of("import", "readings", "logger.csv", "--topic", topic, "--apply")
    send_meter(site, topic, [2])
    site.expire("meters", filler_topic)
    send_meter(site, topic, [3])

    with Postgresql() as database:
        local = f"127.0.0.1:{database.port}"
        recipe = DATABASE.replace("@db.example", f"@{local}").replace("db.example", local.replace(":", " -p "))
        start, load = blocks(recipe, "console")
        database.query("CREATE DATABASE plant")
        database.url = f"postgresql://highway@{local}/plant"
        shutil.copy(database.password, site.directory / "db.password")
        site.write(quoted(recipe, "conf.d/"), *blocks(recipe, "yaml"))
        site.write(quoted(recipe, "past.sql"), *blocks(recipe, "sql"))

        def rows():
            wait_until(lambda: re.search(rb"warehouse +connected +\S+ +0 ", output_of("sink", "list")), every=0.1)
            return database.query(f"SELECT time, kwh FROM readings WHERE topic = '{topic}' ORDER BY time")

        def true_rows(*days):
            return [(datetime(2026, 12, day, 12, tzinfo=UTC), day) for day in days]

        follow(site, start)
        assert rows() == true_rows(3)
        site.expire("meters", filler_topic)  # the third reading is now in the table, and will be in the file
        send_meter(site, topic, [4])
        assert rows() == true_rows(3, 4)
        for _attempt in range(2):
            follow(site, load)
            assert rows() == true_rows(1, 2, 3, 4)


def gateway_of(centre, name, folder):
    """Return a gateway with the shipped entries and the bridge of docs/gateways.md, without TLS."""
    (folder / name).mkdir()
    (password := folder / name / f"{name}.password").touch(0o600)
    password.write_text("SECRET")
    bridges = yaml.safe_load(blocks(GATEWAYS, "yaml")[1].replace("site7", name))["bridges"]
    bridges["central"]["addresses"] = [f"127.0.0.1:{centre.port}"]
    del bridges["central"]["tls"]
    topics = yaml.safe_load((ROOT / "config/gateway.yaml").read_text("utf-8"))["topics"]
    return SiteBroker(folder / name, topics=topics, bridges=bridges)


@pytest.mark.skipif(not shutil.which("mosquitto_pub"), reason="mosquitto_pub is not installed")
def test_a_moved_sign_gets_each_waiting_command_once(tmp_path, monkeypatch):
    files = [yaml.safe_load(blocks(GATEWAYS, "yaml")[0].replace("site7", name)) for name in ("site7", "site8")]
    auth = {"password_file": "passwd", "acl": [rule for file in files for rule in file["auth"]["acl"]]}
    centre = SiteBroker(tmp_path, topics=[entry for file in files for entry in file["topics"]], auth=auth)
    for user in "site7", "site8", "controller":
        assert highway("users", "add", user, "--file", tmp_path / "passwd", stdin=b"SECRET\n").code == 0
    commands = [("commands/mailbox/sign/limit", b"80"), ("commands/mailbox/sign/text", b"fog")]
    withdraw, resend = blocks(SIGN, "console")

    with centre, gateway_of(centre, "site7", tmp_path) as former, gateway_of(centre, "site8", tmp_path) as present:
        for gateway in former, present:
            wait_until(lambda gateway=gateway: b" connected " in gateway.run("bridge", "list").out, every=0.1)
        with centre.client("controller", username="controller", password=b"SECRET") as controller:
            for topic, payload in [*commands, ("commands/mailbox/gate/bar", b"up")]:
                controller.publish(f"site7/{topic}", payload)
        wait_until(lambda: len(ask(former, "mailbox")) == 3)
        monkeypatch.chdir(former.directory)
        follow(former, withdraw)
        follow(centre, resend)

        wait_until(lambda: len(ask(present, "mailbox")) == 2)
        with present.client("sign") as sign:
            sign.subscribe(("commands/mailbox/sign/#", 0))
            assert [(message.topic, message.payload) for message in sign.messages(2)] == commands
        wait_until(lambda: ask(present, "mailbox") == [])
        assert [command["topic"] for command in ask(former, "mailbox")] == ["commands/mailbox/gate/bar"]
