"""Use each command and each HTTP route of an installed Highway once. `tests/test_dist.py` installs it."""

import json
import subprocess
from contextlib import contextmanager
from datetime import datetime, timedelta
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

import click

from highway.cli import main
from tests.harness import commands
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.http import Events, ask, request
from tests.harness.staff import http_with_staff, token_of
from tests.harness.timing import PATIENCE_S

# Neither the modules of this folder, nor the system's time zones.
BARE_SYSTEM = {"PYTHONPATH": "", "PYTHONTZPATH": ""}
TOPICS = [
    {
        "topic": "meter/+",
        "log": "meters",
        "history": "1y",
        "time_field": "at",
        "time_zone": "CET",
        "fields": {"kw": {"alarm": {"above": 5}}},
    },
    {"topic": "commands/#", "log": "commands", "expires_after": "1h", "mailbox": "commands/%c/#"},
    {"topic": "state/#", "log": "state", "cleanup": "compact"},
    {"topic": "jobs/#", "log": "jobs"},
]
AUTH = {
    "password_file": "passwd",
    "anonymous": True,
    "stored_claims": ["devices"],
    "acl": [{"allow": ["publish", "subscribe", "replay", "fetch"], "topic": "#"}],
}
UNPACK = {"topics": ["state/#"], "unpack": {"to": "unpacked/{value}"}}

# Each command must succeed, unless its line ends with the advice that it must give. `{port}` is the MQTT port.
WHILE_RUNNING = """
status
reload
config check highway.yaml
config diff
config show --effective highway.yaml
config schema
config init new --network 127.0.0.1
completion bash
pub -p {port} -t jobs/1 -m more -q 1
sub -p {port} -t meter/+ --from earliest -C 1 --json
tail meters -n 1 -C 1
fetch -p {port} meter/hall 0
query 'select 1'  -> duckdb>=
export csv meters
export jsonl meters
export parquet meters -o meters.parquet  -> pyarrow>=
import readings hall.csv --topic meter/hall --apply
import mosquitto mosquitto.conf --to imported
alarms list --from 7d
alarms ack meter/#
alarms mute meter/hall --for 2h
alarms mutes
alarms unmute meter/hall
devices
sessions list
sessions show valve
sessions skip valve
sessions reset valve --to earliest
sessions disconnect online
sessions drop valve
groups list
groups show workers
groups skip workers
groups seek workers --to earliest
mailbox list commands/#
mailbox withdraw commands/# --apply
retained list state/#
retained rm state/# --apply
users add anna < password
users passwd anna < password
users generate ben carla > secrets.csv
users list
users rm ben carla
users set --stored < secrets.csv
users claims carla --add devices=pump
acl import mosquitto.acl
acl test anna publish meter/hall
ban user thief
ban client probe
ban address 192.0.2.0/24
ban list
ban rm user thief
bridge list
bridge show up
bridge test meter/hall
bridge pause up
bridge seek up --to earliest
bridge resume up
bridge retry up
sink list
sink show split
sink test split
sink pause split
sink seek split --to earliest
sink resume split
sink retry split
log list
retention plan
retention trim jobs --before 1 --apply
backup create backup --copy
backup rotate backups --keep 1
backup verify backup
backup restore backup restored
bench disk . --seconds 0.1
bench publish -p {port} -n 100
bench fanout -p {port} -n 100
bench replay -p {port} -n 1
"""
WHEN_STOPPED = """
log inspect meters
log dump meters
log gaps
log verify
log repair --apply
log compact state --apply
log erase meter/hall --apply
migrate --to cluster.yaml  -> nats-py>=
"""
# DuckDB and Arrow import further libraries for some types.
QUERIES = """
query 'describe readings'
query 'select * from readings'
query 'select * from readings' --format csv
query 'select * from readings' -o readings.parquet
query "set TimeZone = 'Asia/Calcutta'; select time, commit_time - time from readings" --json
query 'select t, t::timestamptz_ns, [t], row(t), map([t], [t]) from (select make_timestamp_ns(1790000000123456789) t)'
query "select '12:00:00.123456789'::time_ns, current_date, uuid(), 1.5, 'a'::blob"
query 'select union_value(sent := make_timestamp_ns(1790000000123456789))'  -> microseconds
export parquet meters -o meters.parquet
"""
# They run until they are stopped. `running_site` starts the first, and a test of its own the second.
ENDLESS = {"serve", "demo"}

# One process runs all commands, because each start of Python would take longer than its command.
_RUNNER = """
import json, runpy, shlex, sys
from pathlib import Path
highway = runpy.run_path(sys.argv[1])["highway"]
for line in sys.stdin.read().splitlines():
    line, _, target = line.partition(" > ")
    line, _, source = line.partition(" < ")
    code, out, errors = highway(*shlex.split(line), stdin=Path(source).read_bytes() if source else b"")
    if target:
        Path(target).write_bytes(out)
    print(json.dumps([code, errors]))
"""

# The value of each parameter, if the route requires it or it is the time zone. A route's own entry comes first.
PARAMETERS = {
    "before": "1",
    "bridge": "up",
    "client": "valve",
    "field": "kw",
    "for": "2h",
    "from": "7d",
    "group": "workers",
    "kind": "user",
    "log": "meters",
    "name": "carla",
    "offset": "0",
    "sink": "split",
    "step": "1d",
    "time_zone": "Asia/Calcutta",
    "to": "earliest",
    "topic": "meter/hall",
    "until": "1s",
    "user": "carla",
}
# What some routes need besides: further parameters, and a body.
DETAILS = {
    "get history": ({"step": "1d"}, None),
    "get series": ({"step": "1d"}, None),
    "delete devices": ({"topic": "meter/hall"}, None),
    "delete mailbox": ({"topic": "commands/#"}, None),
    "post disconnect": ({"client": "online"}, None),
    "post imports": ({}, []),
    "post publish": ({}, {"kw": 4}),
    "post sinks/{sink}/trial": ({}, UNPACK),
    "post users": ({"name": "dora"}, None),
    "post users/claims": ({}, [{"name": "carla", "claims": {"devices": ["pump"]}}]),
    "post users/rotate": ({"name": "carla", "old_until": "now"}, None),
    "delete users": ({"name": "carla"}, None),
}


@contextmanager
def running_site(programs, folder):
    """Start the broker of the folder `programs`, with something for each command and route to work on."""
    (folder / "passwd").touch(0o600)
    broker = BrokerProcess(
        folder,
        topics=TOPICS,
        http=http_with_staff(folder, free_port()),
        auth=AUTH,
        groups={"workers": {"topic": "jobs/#"}},
        bridges={"up": {"addresses": [f"127.0.0.1:{free_port()}"], "topics": ["meter/# out 1"]}},
        sinks={"split": UNPACK},
    )
    broker.program = [str(programs / "highway")]
    broker.environment = BARE_SYSTEM
    with broker, broker.client("online") as sensor:
        now = datetime.now(ZoneInfo("CET")).replace(tzinfo=None)
        sensor.publish("meter/hall", json.dumps({"at": now.isoformat(), "kw": 9}).encode())
        sensor.publish("commands/pump/motor", b"on")
        sensor.publish("state/door", b"open", retain=True)
        with broker.client("valve", clean=False) as valve:
            valve.subscribe(("jobs/#", 1))
            sensor.publish("jobs/1", b"job")
            valve.read_packet()  # the job stays unacknowledged
        wait_until(lambda: ask(broker, "alarms")["alarms"], what="the alarm")
        yield broker


def write_inputs(folder):
    """Write the files that the commands read."""
    earlier = datetime.now(ZoneInfo("CET")) - timedelta(days=2)
    (folder / "hall.csv").write_text(f"time (US/Eastern),kw\n{earlier:%Y-%m-%d} 12:00,4\n")
    (folder / "password").write_text("a long password\n")
    (folder / "mosquitto.acl").write_text("user anna\ntopic write meter/#\n")
    (folder / "mosquitto.conf").write_text("listener 1883 127.0.0.1\nallow_anonymous true\n")
    cluster = {"storage": {"engine": "jetstream", "servers": [f"nats://127.0.0.1:{free_port()}"]}}
    (folder / "cluster.yaml").write_text(json.dumps(cluster))


def all_commands(command=main.highway, name=""):
    """Yield the name of each command that has no subcommands."""
    if not isinstance(command, click.Group):
        yield name.strip()
        return
    context = click.Context(command)
    for word in command.list_commands(context):
        yield from all_commands(command.get_command(context, word), f"{name} {word}")


def untried_commands():
    lines = f"{WHILE_RUNNING}{WHEN_STOPPED}".splitlines()
    return {name for name in all_commands() if not any(f"{line} ".startswith(f"{name} ") for line in lines)} - ENDLESS


def failed_commands(programs, broker, script):
    """Run the commands of a script for a broker. Return (command, exit code, errors) of each unexpected result."""
    lines = [line.partition("  -> ") for line in script.format(port=broker.port).strip().splitlines()]
    ran = subprocess.run(
        [programs / "python", "-c", _RUNNER, commands.__file__],
        input="\n".join(line for line, _, _ in lines),
        cwd=broker.directory,
        env=BARE_SYSTEM | {"HIGHWAY_CONFIG": str(broker.config), "HOME": str(broker.directory)},
        capture_output=True,
        text=True,
        timeout=4 * PATIENCE_S,
        check=False,
    )
    assert (ran.returncode, ran.stderr) == (0, "")
    return [
        (line, code, errors)
        for (line, _, advice), (code, errors) in zip(lines, map(json.loads, ran.stdout.splitlines()), strict=True)
        if bool(code) != bool(advice) or advice not in errors or "Traceback" in errors
    ]


def failed_routes(broker):
    """Request each route of the broker's OpenAPI document. Return (route, status, body) of each that doesn't succeed."""
    socket = broker.data / "admin.sock"
    assert request(socket, "/api/v1/users?name=carla", method="POST").status == 200
    routes = ask(broker, "openapi.json")["paths"]
    del routes["/api/v1/events"]  # it never ends
    with Events(json.loads(broker.config.read_text())["http"]["port"], "/api/v1/events", token_of("token")) as events:
        events.next()

    failed = []
    for method in ("get", "post", "delete"):
        # In this order, a session's message is skipped before the session is reset.
        for path in sorted((path for path in routes if method in routes[path]), reverse=True):
            route = f"{method} {path.removeprefix('/api/v1/')}"
            further, body = DETAILS.get(route, ({}, None))
            url = _url_of(path, routes[path][method].get("parameters", []), further)
            answer = request(socket, url, method=method.upper(), body=None if body is None else json.dumps(body))
            if answer.status >= 300:
                failed.append((route, answer.status, answer.body))
    return failed


def _url_of(path, parameters, further):
    wanted = [one for one in parameters if one.get("required") or one["name"] == "time_zone"]
    query = {one["name"]: PARAMETERS[one["name"]] for one in wanted if one["in"] == "query"}
    return f"{path.format_map(PARAMETERS)}?{urlencode(query | further)}"
