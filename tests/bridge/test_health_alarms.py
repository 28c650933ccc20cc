"""A gateway's health problems at real central brokers, set up as docs/gateways.md says."""

import errno
import json
import os
import re
import shlex
import subprocess
from contextlib import ExitStack, suppress
from functools import partial

import pytest
import yaml

from highway import Broker
from highway.errors import StorageError
from highway.server.health.kinds import ProblemKind
from tests.harness import packets
from tests.harness.broker_process import SMALL_FILES, wait_until
from tests.harness.commands import highway
from tests.harness.fake_broker import FakeBroker
from tests.harness.guides import ROOT, blocks
from tests.harness.http import request
from tests.harness.journal_writes import before_journal_writes
from tests.harness.machine import needs_root
from tests.harness.raw_client import RawClient
from tests.importing.installation import Installation, needs_broker
from tests.server.health.notifications import notify, told
from tests.sinks.mail_server import IGNORE_PGPY
from tests.sinks.servers import WebServer

pytestmark = [IGNORE_PGPY, pytest.mark.slow]
GUIDE, BRIDGES = ((ROOT / "docs" / name).read_text("utf-8") for name in ("gateways.md", "bridges.md"))
CENTRE, GATEWAY = map(yaml.safe_load, blocks(GUIDE, "yaml"))
BRIDGE = GATEWAY["bridges"]["central"]
HEALTH = BRIDGE["topics"][-1]
(SINK_FILTER,) = re.findall(r"Add `(\S+)` to the `topics`", GUIDE)


class Sites(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.web = self.enter_context(WebServer())

    def start(self, name, **settings):
        usual = {"data_dir": str(self.folder / name), "listeners": {"local": {"port": 0}}, "storage": SMALL_FILES}
        (self.folder / f"{name}.yaml").write_text(json.dumps(usual | settings))
        return Broker(self.folder / f"{name}.yaml")

    def centre(self, topic_filter=SINK_FILTER, **settings):
        mail = notify(self.folder, self.web, "mail", topics=[topic_filter])
        return self.enter_context(self.start("centre", sinks={"mail": mail}, **settings))

    def gateway(self, port, items=(HEALTH,), name="gateway", **keys):
        bridge = {"addresses": [f"127.0.0.1:{port}"], "topics": items, **keys}
        return self.enter_context(self.start(name, bridges={"up": bridge}))

    def cause_a_problem(self):
        """Let a reload of the gateway fail, and return a function that ends the problem."""
        file = self.folder / "gateway.yaml"
        correct = file.read_text()
        file.write_text("typo: 1")
        assert highway("reload", "--data-dir", self.folder / "gateway").code != 0
        return lambda: file.write_text(correct)

    def mails(self, count):
        wait_until(lambda: len(told(self.web, "mail")) >= count, every=0.05)
        return told(self.web, "mail")


@pytest.fixture
def sites(tmp_path_factory, monkeypatch):
    for name in ("alarms.open_lists.SETTLE_S", "server.health.watch.LOOK_S", "server.reloader.UNDO_CHECK_S"):
        monkeypatch.setattr(f"highway.{name}", 0.05)
    monkeypatch.setattr("highway.server.health.gateway_reports.FOUND_WITHIN_S", 0.1)
    monkeypatch.setattr("highway.server.health.problems.CALM_S", (0.1,))
    monkeypatch.setattr(ProblemKind.FAILED_RELOAD.row, "notify_after_s", 0)
    with Sites(tmp_path_factory.mktemp("sites")) as sites:
        yield sites


@pytest.fixture
def small_disk(tmp_path_factory):
    disk = tmp_path_factory.mktemp("disk")
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "none", disk], check=False).returncode:
        pytest.skip("needs the permission to mount a file system")
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


def fill(disk, gateway):
    with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        (disk / "filler").write_bytes(bytes(64 << 20))

    def refuses_readings():
        with suppress(OSError), RawClient.connected(gateway.port, "camera") as camera:
            camera.send(packets.publish("camera", os.urandom(200_000)))
        return request(gateway.data_dir / "admin.sock", "/readyz").status == 503

    wait_until(refuses_readings, every=0.02)


def alarms_at(broker):
    return highway("alarms", "--data-dir", broker.data_dir).out.decode()


def pattern_of(shown):
    """Return a pattern for a notification in the guide, with any time and any text for the dots."""
    return ".+".join(map(re.escape, re.split(r"\.\.\.|\d{4}-.* UTC", shown)))


@needs_root
def test_the_centre_of_the_guide_notifies_of_a_full_disk_and_of_its_repair(small_disk, sites):
    assert highway("users", "add", "site7", "--file", sites.folder / "passwd", stdin=b"secret\n").code == 0
    (sites.folder / "site7.password").touch(0o600)
    (sites.folder / "site7.password").write_text("secret")
    centre = sites.centre(topics=CENTRE["topics"], auth=CENTRE["auth"] | {"password_file": "passwd"})
    bridge = BRIDGE | {"addresses": [f"127.0.0.1:{centre.port}"]}
    del bridge["tls"]
    settings = {"data_dir": str(small_disk / "data"), "bridges": {"central": bridge}}
    with sites.start("gateway", **settings) as gateway:
        fill(small_disk, gateway)
        sites.mails(1)
        assert re.search(r'\nopen +site7/\$SYS/health +read-only +- .* urgent, "The broker is', alarms_at(centre))
    (small_disk / "filler").unlink()
    with sites.start("gateway", **settings):
        for mail, shown in zip(sites.mails(2), blocks(GUIDE, "text")[0].splitlines(), strict=True):
            assert re.fullmatch(pattern_of(shown), mail)
    assert re.findall(r"\n(\w+) +site7/\$SYS/health +read-only +- ", alarms_at(centre)) == ["ended"]


@pytest.fixture
def until_the_end():
    with ExitStack() as stack:
        yield stack


def test_a_gateway_reports_a_failed_disk_before_it_stops(sites, until_the_end):
    def write(directory):
        if has_failed and directory not in healthy:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        if is_alone:
            healthy.add(directory)

    healthy, is_alone, has_failed = set(), True, False
    until_the_end.enter_context(before_journal_writes(write))
    centre = sites.centre()
    wait_until(lambda: healthy)
    is_alone = False
    bridge = {"addresses": [f"127.0.0.1:{centre.port}"], "topics": [HEALTH]}
    with suppress(StorageError), sites.start("gateway", bridges={"up": bridge}) as gateway:
        sites.cause_a_problem()
        sites.mails(1)
        with RawClient.connected(gateway.port, "sensor") as sensor:
            has_failed = True
            sensor.send(packets.publish("plant/a", b"1"))
            wait_until(lambda: "The broker has to stop" in str(sites.mails(2)))


def test_a_problem_and_its_all_clear_cross_three_tiers_without_waiting_for_an_interval(sites):
    top = sites.centre(re.search(r"the top broker's sink needs `(\S+)`", BRIDGES)[1])
    middle = sites.gateway(top.port, [{"from": "site7/#", "to": "north/%t"}], "middle", send_interval="12h", max_hops=2)
    sites.gateway(middle.port, BRIDGE["topics"], send_interval="12h")
    end_it = sites.cause_a_problem()
    assert sites.mails(1)[0].startswith('north/site7/$SYS/health: "The last reload failed')
    end_it()
    assert sites.mails(2)[1].startswith('north/site7/$SYS/health: the problem "reload" is over')


def test_a_healthy_gateway_sends_nothing_and_reads_no_log_for_its_health(sites):
    centre = sites.centre()
    with RawClient.connected(centre.port, "office") as office:
        office.subscribe(("site7/#", 0))
        gateway = sites.gateway(centre.port)
        status = partial(request, gateway.data_dir / "admin.sock", "/api/v1/bridges/up")
        wait_until(lambda: status().json()["state"] == "connected")
        assert status().json()["logs"] == []
        sites.cause_a_problem()
        assert json.loads(office.message().payload)["field"] == "reload"


def test_the_alarms_of_a_retired_gateway_can_be_cleared(sites):
    centre = sites.centre()
    sites.gateway(centre.port)
    sites.cause_a_problem()
    wait_until(lambda: "\nopen " in alarms_at(centre), every=0.1)
    command = shlex.split(re.search(r"clear its open alarms with `highway (.+)`", BRIDGES)[1])
    assert highway(*command, "--data-dir", centre.data_dir).code == 0
    assert "\nopen " not in alarms_at(centre)


@needs_broker
@pytest.mark.parametrize("protocol", [5, "3.1.1"])
def test_mosquitto_gets_both_messages_but_only_from_the_exact_item(sites, tmp_path, protocol):
    centre = Installation(tmp_path, "allow_anonymous true\n")
    bridge = {"addresses": [f"127.0.0.1:{centre.port}"], "protocol": protocol}
    wildcards = [{"from": one, "to": "other/%t"} for one in ("#", "$highway/#", "$highway/alarms/$SYS/+")]
    bridges = {"other": bridge | {"topics": wildcards}, "up": bridge | {"topics": [*wildcards, HEALTH]}}
    with centre.mosquitto(), sites.start("gateway", bridges=bridges), RawClient.connected(centre.port, "o") as office:
        office.subscribe(("#", 0))
        end_it = sites.cause_a_problem()
        alarm = office.message()
        end_it()
        all_clear = office.message()
    assert alarm.topic == all_clear.topic == "site7/$highway/alarms/$SYS/health"
    assert [json.loads(one.payload)["state"] for one in (alarm, all_clear)] == ["equals", "ok"]


def trial(sites, name="up"):
    return highway("bridge", "test", "--alarm", name, "-c", sites.folder / "gateway.yaml")


def bridge_status(gateway):
    return request(gateway.data_dir / "admin.sock", "/api/v1/bridges/up").json()


def test_a_test_alarm_is_notified_and_cleared(sites):
    centre = sites.centre()
    gateway = sites.gateway(centre.port)
    wait_until(lambda: bridge_status(gateway)["state"] == "connected")
    code, out, _ = trial(sites)
    assert code == 0
    assert f"bridge test --alarm central\n{out.decode()}" in GUIDE
    wait_until(lambda: 'the problem "test" is over' in str(told(sites.web, "mail")), every=0.05)
    assert 'site7/$SYS/health: "This is a test alarm' in sites.mails(1)[0]
    assert "\nopen " not in alarms_at(centre)


def test_a_test_alarm_names_the_missing_access_rule_and_leaves_nothing_behind(sites):
    centre = sites.centre(auth={"anonymous": True, "acl": [{"allow": "publish", "topic": "site7/plant/#"}]})
    gateway = sites.gateway(centre.port, notifications="local")
    wait_until(lambda: bridge_status(gateway)["state"] == "connected")
    for _ in range(2):
        code, _, err = trial(sites)
        assert code == 1
        assert re.search(r"not authorized.*access rule.* site7/\$highway/alarms/\$SYS/health", err)
        status = bridge_status(gateway)
        assert (status["error"], status["lag_records"], status["set_aside"]) == (None, 0, 0)


@pytest.mark.parametrize(
    ("items", "error"), [([HEALTH], "isn't connected"), (["plant/# out"], "sends no health alarms")]
)
def test_a_test_alarm_needs_the_item_and_a_connection(sites, items, error):
    with FakeBroker() as other:
        other.greet = lambda _: 0x88
        sites.gateway(other.port, items)
        code, _, err = trial(sites)
        assert (code, error in err, trial(sites, "typo").code) == (1, True, 3)


def test_an_unanswered_test_alarm_is_followed_by_its_all_clear(sites, monkeypatch):
    monkeypatch.setattr("highway.bridge.trial_alarm.ANSWER_S", 0.05)
    with FakeBroker(lambda _: None) as other:
        gateway = sites.gateway(other.port, ack_timeout="1s", backoff="10ms")
        wait_until(lambda: bridge_status(gateway)["state"] == "connected")
        assert "hasn't acknowledged" in trial(sites).err
        other.answer = lambda _: 0
        wait_until(lambda: other.received and json.loads(other.received[-1])["state"] == "ok")
