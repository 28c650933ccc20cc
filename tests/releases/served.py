"""List the routes, JSON fields and metrics of a running broker, and the JSON fields of the commands."""

import json
import re

from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.http import request

TOPICS = [{"topic": "a/#", "log": "a", "durability": "SAFE", "segment_bytes": "64KiB", "compression": "none"}]
REQUESTS = {
    "status": "",
    "topics": "",
    "config": "",
    "sessions": "",
    "sessions/{client}": "",
    "logs/{log}": "",
    "logs/{log}/records": "?limit=1",
    "logs/{log}/records/{offset}": "",
    "retention": "?log=a&before=2",
    "history": "?topic=a/t",
    "series": "?topic=a/t&field=v",
    "values": "?topic=a/t",
    "rights": "",
    "bans": "",
    "devices": "",
    "retained": "",
    "bridges": "",
    "bridges/{bridge}": "",
}
# Words in capitals stand for paths and addresses.
WHILE_RUNNING = [
    "status DATA",
    "topics DATA",
    "log list DATA",
    "devices DATA",
    "ban user thief --reason stolen DATA",
    "ban list DATA",
    "ban rm user thief DATA",
    "retained list DATA",
    "bridge list DATA",
    "bridge show up DATA",
    "bridge retry up DATA",
    "sessions list DATA",
    "sessions show away DATA",
    "sessions reset away --to 0 DATA",
    "tail a -n 1 -C 1 DATA",
    "fetch a/t 0 ADDRESS",
    "sub -t a/t --from earliest -C 1 ADDRESS",
    "config check CHANGED",
    "config diff CHANGED DATA",
    "reload DATA",
    "retention plan a --before 2 DATA",
    "acl test -c CHANGED user publish a/t",
    "backup create BACKUP --copy DATA",
    "backup verify BACKUP",
    "bench disk FOLDER --seconds 0.1",
]
WHEN_STOPPED = [
    "log inspect a DATA",
    "log verify DATA",
    "log dump a DATA",
    "log repair --apply DATA",
    "log compact a DATA",
]


def fields(value, path):
    """Yield the path of every member, and again with its type. A null may become anything."""
    yield path
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from fields(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for inner in value:
            yield from fields(inner, f"{path}[]")
    elif value is not None:
        yield f"{path}: {'number' if type(value) in (int, float) else type(value).__name__}"


def fields_of_lines(output, source):
    assert output.strip(), f"{source} has no output"
    for line in output.splitlines():
        yield from fields(json.loads(line), f"field `{source}`")


def http_listing(port):
    document = request(port, "/api/v1/openapi.json").json()
    for name, schema in document["components"]["schemas"].items():
        yield f"schema {name}"
        yield from (f"schema {name}.{member}" for member in schema.get("properties", ()))
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            yield f"route {method} {path}: {operation['operationId']}"
            yield from (f"route {method} {path} {one['name']}" for one in operation.get("parameters", ()))
    for path, query in REQUESTS.items():
        if f"/api/v1/{path}" in document["paths"]:
            answer = request(port, "/api/v1/" + path.format(bridge="up", client="away", log="a", offset=0) + query)
            assert answer.status == 200, answer
            yield from fields_of_lines(answer.body, f"GET {path}")
    metrics = request(port, "/metrics").body.decode()
    yield from (f"metric {found}" for found in re.findall(r"^# TYPE (highway.*)", metrics, re.MULTILINE))
    for name, labels in re.findall(r"^(highway\w+)\{(.*)\}", metrics, re.MULTILINE):
        yield from (f"metric {name} label {label}" for label in re.findall(r'(\w+)="', labels))


def command_listing(broker, commands, run):
    meanings = {
        "DATA": ["--data-dir", broker.data],
        "ADDRESS": ["-h", "127.0.0.1", "-p", broker.port],
        "CHANGED": [broker.directory / "changed.yaml"],
        "BACKUP": [broker.directory / "backup"],
        "FOLDER": [broker.directory],
    }
    for command in commands:
        words = [str(part) for word in command.split() for part in meanings.get(word, [word])]
        yield from fields_of_lines(run(*words, "--json"), command.removesuffix(" DATA"))


def served(directory, program, run):
    """Return the listing of the broker `program`. `run(*words)` returns the output of one of its commands."""
    port = free_port()
    bridges = {"up": {"addresses": [f"127.0.0.1:{free_port()}"], "topics": [{"from": "a/out", "to": "site/%t"}]}}
    broker = BrokerProcess(directory, topics=TOPICS, http={"bind": "127.0.0.1", "port": port}, bridges=bridges)
    broker.program = program
    changed = json.loads(broker.config.read_text())
    changed["topics"][0]["retention_bytes"] = "64KiB"
    (directory / "changed.yaml").write_text(json.dumps(changed))
    for _ in range(2):  # each stop writes a segment, and retention can delete the first
        with broker, broker.client("away", clean=False) as away, broker.client("publisher") as publisher:
            away.auto_ack = False
            away.subscribe(("a/t", 1), ("$share/g/a/t", 2))  # a group takes a message with QoS 1 back
            publisher.publish("a/t", b'{"v": 1}', qos=2)
            away.messages(2)  # they stay in flight
            publisher.publish("a/large", b"x" * 70_000)
    with broker, broker.client("probe") as probe:
        probe.publish("a/state", b"on", retain=True)
        run("ban", "client", "probe", "--data-dir", str(broker.data))  # this gives the device a refusal
        listing = {*http_listing(port), *command_listing(broker, WHILE_RUNNING, run)}
    return listing | set(command_listing(broker, WHEN_STOPPED, run))
