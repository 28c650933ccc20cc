"""Follow the guide "Customers and staff"."""

import json
import re
import shlex

import pytest
import yaml

from tests.harness.access import add_users, ask_users
from tests.harness.broker_process import PROGRAM, SMALL_FILES, BrokerProcess, free_port, wait_until
from tests.harness.commands import output_of
from tests.harness.customers import change
from tests.harness.guides import ROOT, Terminal, blocks, commands_of, section
from tests.harness.http import ask, request

PAGE = (ROOT / "docs" / "customers.md").read_text("utf-8")
CONFIGURATION, STRICT_RULES, STAFF = blocks(PAGE, "yaml")
USERS, RESALE, RECORDS = blocks(PAGE, "json")


def without_times(lines):
    return [re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+Z", "TIME", line) for line in lines]


class Company:
    """The guide's folder, with free ports in place of the usual ones."""

    def __init__(self, folder):
        self.folder = folder
        self.broker = BrokerProcess(folder)
        self.http_port = free_port()
        self.secrets = {}

    def configure(self, text):
        own = {"listeners": {"local": {"port": self.broker.port}}, "storage": SMALL_FILES}
        self.broker.config.write_text(text.replace("8080", str(self.http_port)) + yaml.safe_dump(own))

    def follow(self, title):
        """Run the commands of a section, and compare the output that it shows."""
        commands = commands_of("".join(blocks(section(PAGE, title), "console")))
        assert commands
        for command, shown in commands:
            if command.startswith("highway serve"):
                self.serve(command.replace("1885", str(free_port())))
                continue
            typed = command.replace("8080", str(self.http_port))
            if login := re.search(r" -u (\S+) -P ", command):
                typed += f" <<< {self.secrets[login[1]]}"
            output = Terminal(self.folder, self.broker.port).run(typed)
            assert not shown or without_times(output.splitlines()) == without_times(shown)

    def serve(self, command):
        """Run a `highway serve` line as it is written. The shell ignores the arguments that `BrokerProcess` adds."""
        script = f"cd {shlex.quote(str(self.folder))} && exec {shlex.join(PROGRAM)}{command.removeprefix('highway')}"
        self.broker.program = ["sh", "-c", script]
        self.broker.start()
        self.broker.program = PROGRAM

    def note_secrets(self, users):
        self.secrets |= {user["name"]: user["secret"] for user in users}

    def client(self, user):
        return self.broker.client(user, clean=False, username=user, password=self.secrets[user].encode())

    def send(self, pump, payload, **options):
        self.client(pump).publish(f"d/{pump}/state", payload, **options)

    def status_for(self, token, line):
        method, path = line.split()
        return request(
            self.http_port, f"/api/v1/{path}", method=method, headers={"Authorization": f"Bearer {token}"}
        ).status


@pytest.fixture
def company(tmp_path):
    company = Company(tmp_path)
    yield company
    if company.broker.process is not None:
        company.broker.kill()


@pytest.mark.weekly
def test_the_guide_works_from_the_first_rule_to_the_restore(company):
    company.configure(CONFIGURATION)
    company.follow("Write the rules")
    assert not company.broker.lines("(?i)warning.*(auth|mailbox|commands)")
    (company.folder / "users.json").write_text(USERS)
    company.follow("Provision a fleet")
    secrets = company.folder / "secrets.json"
    assert secrets.stat().st_mode & 0o777 == 0o600
    company.note_secrets(json.loads(secrets.read_text()))
    sell_and_resell(company)
    employ_and_dismiss(company)
    restore(company)


def sell_and_resell(company):
    anna = company.client("app-anna")
    assert anna.subscribe(("d/pump-2/#", 1)) == [0x80]
    company.follow("Sell a device")
    assert anna.subscribe(("d/pump-1/#", 1), ("d/pump-2/#", 1), ("d/+/#", 1)) == [1, 1, 0x80]
    company.send("pump-2", b"before the resale", retain=True)
    assert anna.message().payload == b"before the resale"
    anna.disconnect()
    company.follow("Send a command")
    company.follow("Make a backup")

    (company.folder / "resale.json").write_text(RESALE)
    company.follow("Resell a device")
    expect_that_ben_has_the_pump(company)


def expect_that_ben_has_the_pump(company):
    ben = company.client("app-ben")
    assert ben.subscribe(("d/pump-2/#", 1)) == [1]
    company.send("pump-2", b"for Ben")
    company.send("pump-1", b"for Anna")
    assert ben.message().payload == b"for Ben"
    anna = company.client("app-anna")
    assert anna.message().payload == b"for Anna"

    anna.publish("commands/pump-2/speed", b"denied")
    ben.publish("commands/pump-2/speed", b"from Ben")
    pump = company.client("pump-2")
    assert pump.subscribe(("commands/pump-2/#", 1)) == [1]
    assert pump.message().payload == b"from Ben"
    pump.ping()
    pump.disconnect()


def employ_and_dismiss(company):
    company.configure(CONFIGURATION.partition("http:")[0] + STAFF)
    company.follow("Add a night-shift worker")
    token = (company.folder / "nina.token").read_text().strip()
    anna, ben = company.client("app-anna"), company.client("app-ben")
    assert anna.subscribe(("$highway/alarms/d/pump-3/#", 1)) == [0x80]
    assert ben.subscribe(("$highway/alarms/d/pump-3/#", 1)) == [1]
    company.send("pump-3", b'{"pressure": 9}')
    assert json.loads(next_on(ben, "$highway/alarms/d/pump-3/state"))["state"] == "above"
    wait_until(lambda: ask(company.broker, "alarms")["alarms"])
    assert company.status_for(token, "POST alarms/ack?topic=d/pump-3/state") == 200
    assert [alarm["acknowledged_by"] for alarm in ask(company.broker, "alarms")["alarms"]] == ["nina"]
    company.broker.wait_for_line("change by nina: POST /api/v1/alarms/ack")
    assert company.status_for(token, "POST users/claims") == 403

    company.follow("Revoke access")
    assert company.status_for(token, "GET alarms") == 401


def next_on(client, topic):
    """Return the next payload on a topic. Messages that the session gets again are skipped."""
    while (message := client.message()).topic != topic:
        pass
    return message.payload


def restore(company):
    records = RECORDS.replace("ANNAS_SECRET", company.secrets["app-anna"]).replace(
        "BENS_SECRET", company.secrets["app-ben"]
    )
    (company.folder / "records.json").write_text(records)
    company.broker.stop()
    company.broker.data.rename(company.folder / "data.old")
    output_of("backup", "restore", company.folder / "backup", company.broker.data)
    company.serve(f"highway serve -c highway.yaml --listen 127.0.0.1:{free_port()} --no-http --isolated")
    company.follow("Restore a backup")
    company.broker.stop()
    company.broker.start()
    expect_that_ben_has_the_pump(company)


def test_with_strict_separation_the_buyer_cannot_replay_the_sellers_readings(company):
    add_users(company.folder / "passwd")
    company.configure("data_dir: data\n" + STRICT_RULES)
    users = [{"name": "pump-1", "claims": {"customer": "anna"}}, {"name": "app-ben", "claims": {"customer": "ben"}}]
    company.note_secrets(ask_users(company.broker.start(), "POST users", users).json())
    pump, ben = company.client("pump-1"), company.client("app-ben")
    pump.publish("c/anna/pump-1/state", b"for Anna")
    pump.publish("c/ben/pump-1/state", b"acknowledged and dropped")
    change(company.broker, {"name": "pump-1", "claims": {"customer": "ben"}})
    pump.publish("c/ben/pump-1/state", b"for Ben")
    assert ben.subscribe(("$replay/earliest/c/anna/#", 1), ("$replay/earliest/c/ben/#", 1)) == [0x80, 1]
    assert ben.message().payload == b"for Ben"


@pytest.mark.parametrize(("backlog", "first"), [("true", b"waiting"), ("false", b"new")])
def test_a_move_from_yaml_rules_keeps_waiting_messages_only_with_the_flag(company, backlog, first):
    broker = company.broker
    add_users(company.folder / "passwd")
    new = yaml.safe_load(CONFIGURATION)["auth"]
    old_rules = [new["acl"][0], {"allow": "subscribe", "user": "app-anna", "topic": "d/pump-1/#"}]

    def reload(auth):
        broker.write_config({"auth": auth})
        output_of("reload", "--data-dir", broker.data)

    broker.write_config({"auth": {"password_file": "passwd", "acl": old_rules}})
    company.note_secrets(ask_users(broker.start(), "POST users", ["pump-1", "app-anna"]).json())
    anna = company.client("app-anna")
    anna.subscribe(("d/pump-1/#", 1))
    anna.disconnect()
    company.send("pump-1", b"waiting")
    reload(new | {"acl": old_rules + new["acl"][1:]})
    change(broker, {"name": "app-anna", "claims": {"devices": "pump-1"}}, backlog=backlog)
    reload(new)
    company.send("pump-1", b"new")
    assert company.client("app-anna").message().payload == first
