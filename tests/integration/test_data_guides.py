"""Follow the guides that move data in and out: bridges, queries, sinks, and the import from mosquitto."""

import json
import os
import re
import shlex
import shutil
from datetime import UTC, datetime, timedelta

import pytest
import yaml

from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.databases import Influxdb, Postgresql
from tests.harness.guides import ROOT, Terminal, blocks, commands_of, section
from tests.harness.package_machine import PackageMachine
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S
from tests.importing.installation import Installation, needs_broker
from tests.sinks.kafka.conftest import empty_kafka, kafka  # noqa: F401  fixtures
from tests.sinks.mail_server import IGNORE_PGPY, MailServer
from tests.sinks.servers import WebServer

ACCESS, BRIDGES, GATEWAYS, MOVING_IN, QUERIES, SINKS = (
    (ROOT / "docs" / f"{name}.md").read_text("utf-8")
    for name in ("access", "bridges", "gateways", "from-mosquitto", "queries", "sinks")
)
READING = b'{"speed_kmh": 82.5, "site": "north"}'


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def site(tmp_path):
    """A running broker with the files that `highway config init` copies, and a token."""
    broker = BrokerProcess(tmp_path)
    for name in ("highway.yaml", "topics.yaml"):
        shutil.copy(ROOT / "config" / name, tmp_path)
    (tmp_path / "conf.d").mkdir()
    broker.http_port = free_port()
    (tmp_path / "http-token").touch(0o600)
    (tmp_path / "http-token").write_text("t" * 24)
    http = {"port": broker.http_port, "token": {"file": str(tmp_path / "http-token")}}
    ports = {"listeners": {"local": {"port": broker.port}}, "http": http}
    small_files = {"storage": {"journal_file_bytes": "4MiB", "reserve_bytes": "1MiB"}}
    (tmp_path / "conf.d" / "test.yaml").write_text(json.dumps(ports | small_files))
    broker.terminal = Terminal(tmp_path, broker.port)
    with broker:
        yield broker


def run(command, typed=b""):
    """Run a command of `highway` that needs no shell, without the start of a process, and return its output."""
    program, *words = shlex.split(command)
    assert program == "highway"
    ran = highway(*words, stdin=typed)
    assert ran.code == 0, f"{command}: {ran.err}"
    return ran.out.decode()


def quoted(text, start):
    """Return all code in the sentences and tables of a text that begins with `start`."""
    found = [code for code in re.findall(r"(?<!`)`([^`\n]+)`", text) if code.startswith(start)]
    assert found, f"the page has no `{start}`"
    return found


def timeless(lines):
    return [re.sub(r"\d{4}-\d\d-\d\dT[\d:.]{12}Z", "TIME", re.sub(r"\b\d{13}\b", "MS", line)) for line in lines]


def publish(broker, topic, *payloads):
    with broker.client("sensor") as sensor:
        for payload in payloads:
            sensor.publish(topic, payload)


def test_the_guide_to_queries_shows_the_real_output(site):
    if not shutil.which("curl"):
        pytest.skip("curl is not installed")
    (payload,) = quoted(QUERIES, '{"speed_kmh"')
    publish(site, "highway/A1/telemetry", payload.encode())
    wait_until(lambda: highway("export", "jsonl", "telemetry").out)
    query, export, history, _increase = blocks(QUERIES, "console")
    query = re.sub(r"\n +", " ", query)  # the statement has several lines
    for command, shown in commands_of(query + export):
        assert timeless(run(command).splitlines()) == timeless(shown)
    ((command, shown),) = commands_of(history.replace(":8080", f":{site.http_port}"))
    assert timeless([site.terminal.run(command)]) == timeless(shown)

    (describe,), (week,), (zone,) = (quoted(QUERIES, start) for start in ("highway query '", "--from ", "set "))
    assert "speed_kmh" in run(describe).split()
    assert re.search(r"battery +DOUBLE", run(f"{describe} {quoted(QUERIES, '--field battery')[0]}"))
    assert re.search(r"\+0[12]:00$", run(f'highway query "{zone} select time from readings"'))
    first, last = week.split()[1::2]
    assert run(f"highway query {week} \"select * from readings where time not between '{first}' and '{last}'\"") == ""
    publish(site, "lamp", b"1", b"OFF", b"ON")
    switched = f"highway query --topic lamp {quoted(QUERIES, '--field is_on')[0]} 'select is_on from readings'"
    wait_until(lambda: b"ON" in highway("export", "jsonl", "lamp").out)
    assert run(switched).split() == ["is_on", "true", "false", "true"]


def add_sink(broker, title, replacements):
    """Put the example of a section into `conf.d`, and return the section with the replacements."""
    text = section(SINKS, title)
    for printed, local in replacements.items():
        assert printed in text
        text = text.replace(printed, local)
    (settings,) = blocks(text, "yaml")
    (broker.directory / "conf.d" / "sink.yaml").write_text(settings)
    return text


def type_secret(broker, file, secret):
    (command,) = quoted(SINKS, "install ")
    command = command.replace("-g highway", f"-g {os.getgid()}")
    broker.terminal.run(f"echo {shlex.quote(secret)} | {command.replace('db.password', file)}")


def test_the_guide_to_sinks_writes_to_postgresql(site, monkeypatch):
    monkeypatch.setenv("PGPASSWORD", "secret")
    monkeypatch.setenv("PSQLRC", "/dev/null")
    monkeypatch.setenv("LC_ALL", "C")
    with Postgresql() as database:
        database.query("CREATE DATABASE plant")
        local = {"@db.example": f"@127.0.0.1:{database.port}", "-h db.example": f"-h 127.0.0.1 -p {database.port}"}
        text = add_sink(site, "Write to PostgreSQL", local)
        type_secret(site, "db.password", "secret")
        run("highway reload")
        (send, _), (select, shown) = commands_of(*blocks(text, "console"))
        run(f"{send} -p {site.port}")  # another broker may be listening on the default port
        wait_until(lambda: re.search(r"acknowledged +1\n", run("highway sink show warehouse")), every=0.2)
        assert [line.rstrip() for line in site.terminal.run(select).rstrip().splitlines()] == shown
        for start in ("pause", "resume", "retry", "show", "list"):
            run(quoted(SINKS, f"highway sink {start}")[0].replace("NAME", "warehouse"))


def test_the_guide_to_sinks_writes_to_influxdb(site):
    with Influxdb() as database:
        (ending,) = quoted(SINKS, "/write")
        url = f"127.0.0.1:{database.port}{ending.replace('NAME', 'plant')}"
        add_sink(site, "Write to InfluxDB", {"influx.example:8086/api/v2/write?org=plant&bucket=readings": url})
        type_secret(site, "influx.token", "USER:PASSWORD")
        run("highway reload")
        publish(site, "plant/press", READING)
        select = 'SELECT speed_kmh::field, site::tag, topic::tag FROM "other"'
        wait_until(lambda: database.query(select), every=0.1)
        assert [row[1:] for row in database.query(select)] == [[82.5, "north", "plant/press"]]


def test_the_guide_to_sinks_writes_to_kafka(site, kafka):  # noqa: F811
    authority = Authority(site.directory / "ca")
    kafka.require_tls(authority.server())
    kafka.login = "SCRAM-SHA-512", "highway", "PASSWORD"
    own = {"kafka.example:9093": kafka.servers[0], "topic: readings": f"topic: {kafka.topic}\n      cafile: ca/ca.pem"}
    text = add_sink(site, "Write to Kafka", own)
    type_secret(site, "kafka.password", "PASSWORD")
    assert run(*quoted(text, "highway sink test")).split()[-1] == "connected"
    run("highway reload")
    publish(site, "plant/press", READING)
    wait_until(kafka.records, every=0.1)
    assert kafka.values_by_key() == {"plant/press": [READING]}


def test_the_guide_to_sinks_starts_an_archive(site):
    add_sink(site, "Write Parquet files", {"/var/lib/highway-sinks": str(site.directory)})
    run("highway reload")
    wait_until(lambda: re.search(r"archive +connected", run("highway sink list")), every=0.2)
    assert (site.directory / "archive").is_dir()


def test_the_guide_to_sinks_shows_what_a_web_server_gets(site):
    with WebServer() as server:
        text = add_sink(site, "Post to a web server", {"https://app.example": server.url})
        type_secret(site, "app.token", "TOKEN")
        run(*quoted(text, "highway sink test"))
        assert server.taken[0].body == b"[]"
        run("highway reload")
        publish(site, "plant/press", READING)
        wait_until(lambda: server.taken[-1].body != b"[]")
    request = server.taken[-1]
    (row,), (shown,) = json.loads(request.body), json.loads(*blocks(text, "json"))
    assert row == shown | {"time": row["time"], "log": "other", "offset": 0}
    assert quoted(text, "Authorization") == [f"Authorization: {request.headers['Authorization']}"]


@IGNORE_PGPY
def test_the_guide_to_sinks_sends_a_trial_by_mail(site):
    with MailServer() as server:
        (url,) = quoted(SINKS, "mailto:")
        type_secret(site, "notify.urls", url.replace("mailto://127.0.0.1:25", server.url.partition("?")[0]))
        settings, _urgent = blocks(section(SINKS, "Notify people"), "yaml")
        (site.directory / "conf.d" / "sink.yaml").write_text(settings)
        assert run(*quoted(SINKS, "highway sink test mail")).split()[-1] == "sent"
        assert [mail["To"] for mail in server.mails] == ["operator@plant.example"]
        assert "sinks.mail: added" in run("highway reload")


@needs_broker
def test_the_guide_to_moving_in_keeps_a_session_and_a_retained_message(tmp_path, tmp_path_factory):
    old = Installation(tmp_path)
    text = section(MOVING_IN, "Steps").replace("/etc/mosquitto", str(old.folder))
    ((trial, _),), (_systemctl, (command, (shown,))), move, look = map(commands_of, blocks(text, "console"))
    machine = PackageMachine(tmp_path_factory.mktemp("moved"))  # its service is disabled
    with old.mosquitto():
        valve = RawClient.connected(old.port, "valve", clean=False)
        valve.subscribe(("commands/#", 1))
        valve.disconnect()
        office = RawClient.connected(old.port, "office")
        for number in range(2):
            office.publish(f"commands/{number}", b"open", retain=True)
        machine.run(trial)
    counts = re.compile(
        r"imported (\S+) retained messages, (\S+) sessions?, (\S+) subscriptions?, (\S+) queued messages"
    )
    assert counts.fullmatch(shown)
    assert counts.findall(machine.run(command)) == [("2", "1", "1", "2")]

    for command, _ in move:
        machine.run(command)
    try:
        _, sessions, retained = (machine.run(command).splitlines() for command, _ in look)
    finally:
        machine.stop()
    assert re.fullmatch(r"valve +OFFLINE .* 1 +2 +0 .*", sessions[1])  # subscriptions, lag, unacknowledged
    assert sorted(line.split()[0] for line in retained[1:]) == ["commands/0", "commands/1"]


def test_the_guide_to_bridges_finds_a_reading_and_steers_the_bridge(tmp_path):
    for name in ("centre", "gateway"):
        (tmp_path / name).mkdir()
    rules = yaml.safe_load(blocks(GATEWAYS, "yaml")[0])
    network = yaml.safe_load(blocks(section(ACCESS, "Set up a site by hand"), "yaml")[0])["auth"]
    network["acl"] += rules["auth"]["acl"]
    centre = BrokerProcess(tmp_path / "centre", topics=rules["topics"], auth=network)
    for user in ("site7", "office"):
        run(f"highway users add {user} --file centre/passwd", b"secret\n")
    password = tmp_path / "gateway" / "site7.password"
    password.touch(0o600)
    password.write_text("secret")
    bridges = yaml.safe_load(blocks(GATEWAYS, "yaml")[1])["bridges"]
    bridges["central"]["addresses"] = [f"127.0.0.1:{centre.port}"]
    del bridges["central"]["tls"]  # the test of the first hour has it
    gateway = BrokerProcess(tmp_path / "gateway", topics=[{"topic": "plant/#", "log": "plant"}], bridges=bridges)
    option = f"-c {gateway.config}"
    yesterday = f"{datetime.now(UTC) - timedelta(days=1):%FT%TZ}"
    with centre, gateway:
        wait_until(lambda: " connected " in run(f"highway bridge list {option}"), every=0.2)
        publish(gateway, "plant/press", b"21.5")
        ((replay, _),) = commands_of(*blocks(section(BRIDGES, "Find late readings"), "console"))
        replay = re.sub(r"\d{4}-\S+Z", yesterday, replay.removeprefix("sudo "))
        assert run(f"{replay} -c {centre.config} -C 1 -W {PATIENCE_S}", b"secret\n") == "21.5\n"

        for command, _ in commands_of(*blocks(section(BRIDGES, "Retries and dead letters"), "console")):
            run(f"{command.removeprefix('sudo ')} {option}")
        for command in quoted(BRIDGES, "highway bridge "):
            if command != "highway bridge retry":  # only the name of the command
                run(f"{command} {option}".replace("NAME", "central").replace("TIME", yesterday))


@needs_broker
def test_mosquitto_keeps_a_long_backlog_with_the_lines_of_the_guide_to_bridges(tmp_path):
    (lines,) = blocks(BRIDGES, "")
    centre = Installation(tmp_path, f"allow_anonymous true\n{lines}")
    payloads = [b"%d" % number for number in range(1100)]
    with centre.mosquitto():
        gateway = RawClient.connected(centre.port, "site7", clean=False)
        gateway.subscribe(("commands/#", 1))
        gateway.disconnect()
        office = RawClient.connected(centre.port, "office")
        office.publish("commands/press", payloads[0], qos=0)
        for payload in payloads[1:]:  # mosquitto 2.0 counts only QoS 1 and 2 towards its limit
            office.publish("commands/press", payload)
        gateway = RawClient.connected(centre.port, "site7", clean=False)
        assert [message.payload for message in gateway.messages(len(payloads))] == payloads


def test_the_settings_in_the_guide_to_bridges_are_valid(tmp_path):
    text = "".join(section(BRIDGES, title) for title in ("Three tiers", "Other brokers", "Rare cases"))
    settings = sorted(set(re.findall(r"`(\w+: [^`]+)`", text)))
    (to,) = (setting for setting in settings if setting.startswith("to: "))
    settings.remove(to)
    settings += quoted(BRIDGES, "start: ")
    assert len(settings) > 5
    entries = ", ".join(quoted(BRIDGES, "'#") + quoted(BRIDGES, "{direction: "))
    for setting in settings:
        bridge = f"{{addresses: ['127.0.0.1:{free_port()}'], topics: [{{from: a/#, {to}}}, {entries}], {setting}}}"
        (tmp_path / "gateway.yaml").write_text(f"bridges: {{central: {bridge}}}")
        run("highway config check gateway.yaml")
