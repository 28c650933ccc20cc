"""Every kind of alarm works in every feature that shows alarms. See "Adding an alarm kind" in highway/alarms/README.md."""

import json
import re
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from highway import Broker
from highway.alarms.alarm import Alarm, encode_alarm, parse_alarm
from highway.alarms.kinds import KINDS
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.raw_client import RawClient
from tests.sinks.conftest import secret_file
from tests.sinks.mail_server import IGNORE_PGPY, MailServer

pytestmark = IGNORE_PGPY


class Example(NamedTuple):
    """How a sensor gets an alarm, and what people then read after its topic. The value 0 is normal."""

    rule: dict
    value: object
    listed: str
    sentence: str
    reminder: str
    entry: dict | None = None  # further keys


NO_VALUE = ": v is missing, with no valid value since"
NO_MESSAGE = " is silent: its last message was at"
EXAMPLES = {
    "above": Example({"above": 5}, 9, "v above 5", ": v is 9, above the limit of 5", ": v has been above the limit"),
    "below": Example({"below": -5}, -9, "v below -5", ": v is -9, below the limit of -5", ": v has been below the"),
    "equals": Example({"equals": 1}, 1, "v equals 1", ": v is 1, which raises an alarm", ": v has been 1 since"),
    "missing": Example(
        {"above": 5, "missing_after": "1s"}, None, "v missing", NO_VALUE, NO_VALUE, {"only_changes": True}
    ),
    "silent": Example({"above": 5}, 0, "silent", NO_MESSAGE, NO_MESSAGE, {"silent_after": "2s"}),
}
NEWER = Example({}, 9, "v drifts", ': v has the alarm "drifts"', ': v has had the alarm "drifts" since')
GROUPS = {"plain": False, "urgent": True, "muted": True}  # of sensors, and whether their rules are urgent


def test_every_kind_has_an_example():
    assert EXAMPLES.keys() == KINDS.keys()


@pytest.mark.parametrize(
    ("state", "field"), [*((state, "v" * kind.has_field) for state, kind in KINDS.items()), ("new", "")]
)
def test_an_encoded_alarm_is_parsed_unchanged(state, field):
    of_field = (9.5, 5, "°C") if field else ()
    alarm = Alarm(b"$highway/alarms/a", field, state, 3, 2, *of_field, urgent=True, last_ms=2, silent_after_ms=1)
    assert parse_alarm(alarm.topic_name, encode_alarm(alarm)) == alarm
    assert alarm.is_open


class Office:
    """A broker that mails all alarms to one person, and the urgent ones to another."""

    def __init__(self, stack, directory, prefix, examples, **config):
        self.prefix, self.examples = prefix, examples
        self.mail, self.night = stack.enter_context(MailServer()), stack.enter_context(MailServer())
        directory.mkdir()
        sinks = {}
        for name, server, keys in ("mail", self.mail, {"remind": "1s"}), ("night", self.night, {"only": "urgent"}):
            notify = {"urls": secret_file(directory / name, server.url), "pause": "100ms", **keys}
            sinks[name] = {"topics": [f"{prefix}$highway/alarms/#"], "notify": notify}
        self.broker = stack.enter_context(Broker({**config, "sinks": sinks}))
        self.command("mute", f"{prefix}muted/#", "--for", "1h")

    def command(self, *words):
        ran = highway("alarms", *words, "--data-dir", self.broker.data_dir)
        assert ran.code == 0, ran.err
        return ran.out.decode()

    def wait_for_list(self, path):
        def listed():
            rows = request(self.broker.data_dir / "admin.sock", f"/api/v1/{path}").json()["alarms"]
            return {(row["topic"], row["state"]) for row in rows}

        wanted = {(f"{self.prefix}{group}/{kind}", kind) for group in GROUPS for kind in self.examples}
        wait_until(lambda: listed() == wanted)

    def wait_for_mails(self, server, group, words):
        patterns = [f"{self.prefix}{group}/{kind}({words(example)})" for kind, example in self.examples.items()]
        wait_until(lambda: all(re.search(pattern, "\n".join(server.texts())) for pattern in patterns))

    def check_open(self):
        self.wait_for_list("alarms")
        table = self.command("list")
        for kind, example in self.examples.items():
            assert re.search(f"open +{self.prefix}plain/{kind} +{example.listed}  ", table)
        for server, group in (self.mail, "plain"), (self.mail, "urgent"), (self.night, "urgent"):
            self.wait_for_mails(server, group, lambda example: example.sentence)
        assert "muted/" not in str(self.mail.texts())
        self.mail.mails.clear()
        self.wait_for_mails(self.mail, "plain", lambda example: example.reminder)
        assert "muted/" not in str(self.mail.texts() + self.night.texts())
        self.command("unmute", f"{self.prefix}muted/#")
        self.wait_for_mails(self.night, "muted", lambda example: f"{example.sentence}|{example.reminder}")

    def check_cleared(self):
        self.wait_for_list("alarms/past")
        self.wait_for_mails(self.night, "urgent", lambda _: ": v is back to normal at 0| sends again")
        assert "plain/" not in str(self.night.texts())


@pytest.mark.slow
def test_every_kind_is_mailed_muted_reminded_of_and_listed_at_a_gateway_and_its_centre(tmp_path):
    topics = [
        {"topic": f"{group}/{kind}", "fields": {"v": {"alarm": {**one.rule, "urgent": urgent}}}, **(one.entry or {})}
        for group, urgent in GROUPS.items()
        for kind, one in EXAMPLES.items()
    ]

    def publish(state, value_of):
        for group, urgent in GROUPS.items():
            for kind, example in EXAMPLES.items():
                sensor.publish(f"{group}/{kind}", json.dumps({"v": value_of(example)}).encode())
            alarm = Alarm(f"site7/$highway/alarms/{group}/drifts".encode(), "v", state, 1, 1, value_of(NEWER), [2, 8])
            newer_gateway.publish(alarm.topic_name.decode(), encode_alarm(alarm._replace(urgent=urgent)))

    with ExitStack() as stack:
        centre = Office(stack, tmp_path / "centre", "site7/", {**EXAMPLES, "drifts": NEWER})
        routes = [{"from": "$highway/alarms/#", "to": "site7/%t"}]
        bridges = {"up": {"addresses": [f"127.0.0.1:{centre.broker.port}"], "topics": routes}}
        gateway = Office(stack, tmp_path / "gateway", "", EXAMPLES, topics=topics, bridges=bridges)
        sensor = stack.enter_context(RawClient.connected(gateway.broker.port, "sensor"))
        newer_gateway = stack.enter_context(RawClient.connected(centre.broker.port, "newer"))
        publish("drifts", lambda example: example.value)
        for office in gateway, centre:
            office.check_open()
        publish("ok", lambda _: 0)
        pool = stack.enter_context(ThreadPoolExecutor())
        checks = [pool.submit(office.check_cleared) for office in (gateway, centre)]
        # The sensor keeps sending, because a new silence would replace an all-clear that isn't mailed yet.
        while wait(checks, timeout=0.2).not_done:
            sensor.publish("urgent/silent", b'{"v": 0}')
        for check in checks:
            check.result()
