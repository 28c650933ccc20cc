"""Follow "Restore a backup" with a gateway whose link was down during the backup."""

import csv
import itertools
import json
import re
import shlex
from contextlib import ExitStack
from datetime import datetime

import pytest

from highway.foundations.log_lines import rfc3339
from tests.harness.broker_process import wait_until
from tests.harness.commands import output_of
from tests.harness.databases import Influxdb, Postgresql
from tests.harness.fault_proxy import FaultProxy
from tests.harness.guides import ROOT, blocks, commands_of
from tests.harness.package_machine import package_machine
from tests.harness.raw_client import RawClient
from tests.history.edited_site import site as edited_site  # noqa: F401

PAGE = (ROOT / "docs" / "restore.md").read_text("utf-8")
EXAMPLE_OFFSET, EXAMPLE_TIME = "81232", "2026-12-21T05:00:00Z"


class Reader:
    """Runs the page's commands in their order. It replaces only the example's values with those that it has noted."""

    def __init__(self):
        self.waiting = [command for block in blocks(PAGE, "console") for command in commands_of(block)]
        self.noted = {}

    def filled(self, text):
        for example, value in self.noted.items():
            text = text.replace(example, value)
        return text

    def take(self, part):
        command, _ = self.waiting.pop(0)
        assert part in command
        return self.filled(command)

    def run(self, machine, part, code=0):
        return machine.run(self.take(part), code=code)


class Site(ExitStack):
    """A central broker with sinks to PostgreSQL and InfluxDB, and the gateway `site7`."""

    def start(self, folder):
        self._markers = itertools.count()
        self.postgresql = self.enter_context(Postgresql())
        self.influxdb = self.enter_context(Influxdb())
        self.centre = self.enter_context(package_machine(folder / "c"))
        self.gateway = self.enter_context(package_machine(folder / "g"))
        self.link = self.enter_context(FaultProxy(self.centre.ports[1883]))
        self.configure_centre(retention="30d")
        self.centre.restart()
        self._configure_gateway()
        self.gateway.restart()

    def configure_centre(self, retention):
        sink = {"topics": ["site7/plant/meter"], "columns": {"n": {"type": "integer"}}, "backoff": "100ms"}
        table = {"url": self.postgresql.url, "password": {"file": "db.password"}, "table": "readings"}
        self.centre.run("install -m 640 -g highway /dev/stdin db.password", typed=self.postgresql.password.read_text())
        settings = {
            "auth": {"password_file": "passwd", "anonymous": True},
            "topics": [
                {"topic": "site7/commands/#", "log": "site7-commands", "durability": "SAFE"},
                {"topic": "site7/plant/door", "log": "doors"},
                {"topic": "site7/#", "log": "site7"},
                {"topic": "commands/#", "log": "commands", "expires_after": "7d", "mailbox": "commands/%c/#"},
                {"topic": "debug/#", "log": "debug", "retention": retention},
            ],
            "sinks": {
                "warehouse": sink | {"postgresql": table},
                "charts": sink | {"influxdb": {"url": self.influxdb.url}},
            },
        }
        self._write(self.centre, settings)

    def _configure_gateway(self):
        bridge = {
            "addresses": [f"127.0.0.1:{self.link.port}"],
            "client_id": "site7",
            "backoff": "100ms",
            "topics": [{"from": "plant/#", "to": "site7/%t"}, 'commands/# in 1 "" site7/'],
        }
        entries = [{"topic": "plant/#", "log": "plant"}, {"topic": "commands/#", "log": "commands"}]
        self._write(self.gateway, {"topics": entries, "bridges": {"central": bridge}})

    @staticmethod
    def _write(machine, settings):
        machine_keys = {"data_dir": "/var/lib/highway", "listeners": {"local": {"port": 1883}}, "http": {"port": 8080}}
        machine.write("highway.yaml", json.dumps(machine_keys | settings))

    def measure(self, numbers):
        with RawClient.connected(self.gateway.ports[1883], "meter") as meter:
            for number in numbers:
                meter.publish("plant/meter", b'{"n": %d}' % number)

    def client(self, name, **options):
        return RawClient.connected(self.centre.ports[1883], name, **options)

    def publish(self, topic, payload):
        with self.client("office") as office:
            office.publish(topic, payload)

    def readings(self):
        """Return the readings in the central log, in PostgreSQL and in InfluxDB, once nothing is on its way."""
        wait_until(lambda: has_caught_up(self.gateway) and has_caught_up(self.centre), every=0.1)
        with self.client("auditor") as auditor:
            auditor.subscribe(("$replay/earliest/site7/#", 1))
            marker = b"%d" % next(self._markers)
            self.publish("site7/end", marker)
            in_log = []
            while (message := auditor.message()).payload != marker:
                if message.topic.endswith("plant/meter"):
                    in_log.append(json.loads(message.payload)["n"])
        in_postgresql = [n for (n,) in self.postgresql.query("SELECT n FROM readings")]
        in_influxdb = [n for _, n in self.influxdb.query("SELECT n FROM site7")]
        return [sorted(in_log), sorted(in_postgresql), sorted(in_influxdb)]


def rows(machine, command):
    return [json.loads(line) for line in machine.run(f"sudo highway {command} --json").splitlines()]


def has_caught_up(machine):
    forwarders = rows(machine, "bridge list") + rows(machine, "sink list")
    return all(one["state"] == "connected" and not one["lag_records"] for one in forwarders)


def payloads(machine, log):
    return [record["payload"] for record in rows(machine, f"log dump {log}")]


@pytest.fixture
def site(tmp_path_factory):
    with Site() as site:
        site.start(tmp_path_factory.mktemp("site"))  # short, because the path of a socket has a limit
        yield site


def back_up_during_an_outage(site):
    site.publish("site7/plant/door", b"in a second log")
    site.measure(range(10))
    assert site.readings() == [list(range(10))] * 3
    wait_until(lambda: "site7/commands/#" in site.centre.run("sudo highway sessions show site7"), every=0.1)
    site.link.refuse()
    site.measure(range(10, 20))
    for topic in "site7/commands/press", "commands/valve/open", "flat/7/meter", "debug/old":
        site.publish(topic, b"before the backup")
    site.centre.run("sudo highway backup create --copy /mnt/monday")


def work_until_the_disk_fails(site):
    """Return the last offset that a program has processed."""
    site.link.flow()
    site.measure(range(20, 30))
    assert site.readings() == [list(range(30))] * 3
    wait_until(lambda: payloads(site.gateway, "commands"), every=0.1)
    site.centre.run("sudo highway users generate newcomer --stored > secrets.csv")
    site.configure_centre(retention="1s")
    site.centre.run("sudo highway reload --allow-trim")
    ((last_offset,),) = site.postgresql.query("SELECT max(log_offset) FROM readings")
    site.centre.kill()
    site.measure(range(30, 35))
    return last_offset


def restore_and_delete_rows(site, reader):
    reader.run(site.centre, "systemctl stop")
    reader.run(site.centre, "highway.old")
    printed = reader.run(site.centre, "backup restore")
    assert "1 waiting command" in printed
    (reader.noted[EXAMPLE_OFFSET],) = re.findall(r"log site7: offsets 0\.\.(\d+)", printed)

    _, (header, _) = reader.waiting[0]
    printed_header, newest = reader.run(site.centre, "highway query").splitlines()
    ((stored,),) = site.postgresql.query("SELECT time FROM readings WHERE n = 9")
    assert (printed_header, datetime.fromisoformat(newest)) == (header, stored)
    reader.noted[EXAMPLE_TIME] = rfc3339(round(1000 * stored.timestamp()) - 1)  # the latest time that the page allows

    for_postgresql, for_influxdb = map(reader.filled, blocks(PAGE, "sql"))
    site.postgresql.query(for_postgresql)
    site.influxdb.query(for_influxdb)


def prepare_and_start(site, reader):
    centre = site.centre
    assert payloads(centre, "flat/7/meter")
    reader.run(centre, "log erase")
    with centre.running(reader.take("--isolated")):
        reader.run(centre, "users set")
        assert "1 command withdrawn" in reader.run(centre, "mailbox withdraw")
    reader.run(centre, "systemctl start")

    # The erasure has done the recovery, so the report comes only once the gateway reads past the skipped offsets.
    wait_until(lambda: "unclean stop" in centre.printed.read_text(), every=0.1)
    assert "--allow-trim" in reader.run(centre, "highway status")
    assert payloads(centre, "debug") == ["before the backup"]
    reader.run(centre, "--allow-trim")
    wait_until(lambda: payloads(centre, "debug") == [], every=0.1)
    wait_until(lambda: "--allow-trim" not in centre.run("sudo highway status"), every=0.1)


def check_users_commands_and_erasures(site):
    _, (user, secret) = csv.reader((site.centre.folder / "secrets.csv").read_text().splitlines())
    with site.client("valve", username=user, password=secret.encode()) as valve:
        valve.subscribe(("commands/valve/#", 1))
        site.publish("commands/valve/open", b"after the restore")
        assert valve.message().payload == b"after the restore"
    site.publish("site7/commands/press", b"after the restore")
    wait_until(lambda: "after the restore" in payloads(site.gateway, "commands"), every=0.1)
    assert payloads(site.gateway, "commands") == ["before the backup", "after the restore"]
    assert "flat/7" not in site.centre.run("sudo highway log dump other")


@pytest.mark.weekly
def test_no_reading_is_missing_or_stored_twice_after_an_outage_during_the_backup(site):
    back_up_during_an_outage(site)
    last_offset = work_until_the_disk_fails(site)
    reader = Reader()
    restore_and_delete_rows(site, reader)
    prepare_and_start(site, reader)
    reader.run(site.centre, "sink seek")
    reader.run(site.gateway, "bridge seek")
    assert reader.waiting == []

    assert site.readings() == [list(range(35))] * 3
    check_users_commands_and_erasures(site)
    with site.client("program") as program:
        program.subscribe((f"$log/{last_offset + 1}/+/site7/plant/meter", 1))
        assert sorted(json.loads(message.payload)["n"] for message in program.messages(25)) == list(range(10, 35))


@pytest.mark.slow
@pytest.mark.parametrize("last", ["site7/plant/press", "site7/plant/door"])
def test_step_2_finds_the_newest_reading_in_several_logs(edited_site, last, tmp_path):  # noqa: F811
    general = {"topic": "site7/#", "log": "site7", "time_field": "ts"}
    edited_site.restart(general)
    edited_site.publish("site7/plant/press", [{"ts": "2026-01-01T01:00:00Z"}] * 3)
    edited_site.reload(general | {"topic": "site7/plant/press", "log": "press"}, general)
    for topic, hour in ("site7/plant/press", 2), (last, 3), ("site7/status", 4):
        edited_site.publish(topic, [{"ts": f"2026-01-01T0{hour}:00:00Z"}])
    edited_site.command("backup", "create", tmp_path / "backup")
    output_of("backup", "restore", tmp_path / "backup", tmp_path / "restored")

    def run(command):
        return output_of(*shlex.split(command)[2:], "--data-dir", tmp_path / "restored").decode()

    (query,) = (command for command, _ in Reader().waiting if "highway query" in command)
    assert run(query).split()[-1] == "2026-01-01T03:00:00.000Z"
    (export,) = re.findall(r"`(sudo highway export .*?)`", PAGE)
    exported = [
        row for log in ("site7", "press") for row in csv.DictReader(run(export.replace("LOG", log)).splitlines())
    ]
    assert max(row["time"] for row in exported) == "2026-01-01T03:00:00.000Z"
