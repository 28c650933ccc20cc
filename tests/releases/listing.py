"""List what this checkout offers to users: `python -m tests.releases.listing` prints the documented part.

A line has a kind and a name, and may end in a detail, such as a type or an allowed value:

    key limits.max_connections
    flag highway export csv --no-payload: optional
    field Device.state: string

The name, with or without its detail, is what the upgrade guide must quote once the item is removed.
"""

import inspect
import json
import re
import sys
import tempfile
from pathlib import Path

import click

import highway
from highway.cli.main import highway as root_command
from tests.harness.broker_process import ROOT, BrokerProcess, free_port
from tests.harness.commands import output_of
from tests.harness.http import request

ERRORS = ("HighwayError", "ConfigError", "StorageError")
TOPICS = [{"topic": "a/#", "log": "a", "durability": "SAFE", "segment_bytes": "64KiB", "compression": "none"}]
# The commands whose `--json` output is listed, with their arguments. Words in capitals stand for paths and addresses.
WHILE_RUNNING = {
    "status": "DATA",
    "log list": "DATA",
    "devices": "DATA",
    "ban user": "thief --reason stolen DATA",
    "ban list": "DATA",
    "ban rm": "user thief DATA",
    "retained list": "DATA",
    "bridge list": "DATA",
    "bridge show": "up DATA",
    "bridge retry": "up DATA",
    "sessions list": "DATA",
    "sessions show": "away DATA",
    "sessions reset": "away --to 0 DATA",
    "tail": "a -n 1 -C 1 DATA",
    "fetch": "a/t 0 ADDRESS",
    "sub": "-t a/t --from earliest -C 1 ADDRESS",
    "config check": "CHANGED",
    "config diff": "CHANGED DATA",
    "reload": "DATA",
    "retention plan": "a --before 2 DATA",
    "acl test": "-c CHANGED user publish a/t",
    "backup create": "BACKUP --copy DATA",
    "backup verify": "BACKUP",
    "bench disk": "FOLDER --seconds 0.1",
}
WHEN_STOPPED = {
    "log inspect": "a DATA",
    "log verify": "DATA",
    "log dump": "a DATA",
    "log repair": "--apply DATA",
    "log compact": "a DATA",
}


def flags(command, words):
    yield f"command {words}"
    for parameter in command.params:
        is_option = isinstance(parameter, click.Option)
        names = [*parameter.opts, *parameter.secondary_opts] if is_option else ["ARGUMENT"]
        details = list(getattr(parameter.type, "choices", ()))
        if is_option:
            details.append("no value" if parameter.is_flag else "value")
        if not parameter.required:
            details.append("optional")
        for name in names:
            yield f"flag {words} {name}"
            yield from (f"flag {words} {name}: {detail}" for detail in details)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from flags(command.get_command(context, name), f"{words} {name}")


def keys(schema, node, path=()):
    if "$ref" in node:
        node = schema["$defs"][node["$ref"].rpartition("/")[2]]
    if path:
        line = f"key {'.'.join(path)}"
        yield line
        yield from (f"{line}: {value}" for value in node.get("enum", ()))
    for inner in node.get("anyOf", ()):
        yield from keys(schema, inner, path)
    for name, inner in node.get("properties", {}).items():
        yield from keys(schema, inner, (*path, name))
    for inner in node.get("items"), node.get("additionalProperties"), *node.get("patternProperties", {}).values():
        if isinstance(inner, dict):
            yield from keys(schema, inner, (*path, "*"))


def metrics():
    """Yield the metrics of the manual's table, which is generated from the table that `/metrics` uses."""
    page = (ROOT / "docs" / "metrics.md").read_text("utf-8")
    for name, kind, labels in re.findall(r"^\| `(highway_\w+)` \| (\w+) \|[^|]*\|([^|]*)\|", page, re.MULTILINE):
        yield f"metric {name}"
        yield f"metric {name}: {kind}"
        yield from (f"metric {name}: label {label}" for label in re.findall(r"\w+", labels))


def python_names():
    yield "python highway.Broker"
    yield from (f"python highway.Broker.{member}" for member in dir(highway.Broker) if not member.startswith("_"))
    yield from (f"python highway.Broker: argument {name}" for name in inspect.signature(highway.Broker).parameters)
    yield from (f"python highway.errors.{name}" for name in ERRORS if hasattr(highway.errors, name))


def types_of(schema):
    """Yield the types that a part of the OpenAPI document allows, such as `string` or `array of Device`."""
    if "$ref" in schema:
        yield schema["$ref"].rpartition("/")[2]
    elif alternatives := schema.get("anyOf", schema.get("oneOf")):
        for alternative in alternatives:
            yield from types_of(alternative)
    elif "items" in schema:
        yield from (f"array of {name}" for name in types_of(schema["items"]))
    else:
        names = schema.get("type", [])
        names = {names} if isinstance(names, str) else set(names)
        yield from names - {"null"}  # a field may cease to be null


def routes(document):
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            line = f"route {method.upper()} {path}"
            yield line
            yield f"{line}: operation {operation['operationId']}"
            yield from (f"{line}: parameter {parameter['name']}" for parameter in operation.get("parameters", ()))
            for content in operation["responses"].get("200", {}).get("content", {}).values():
                yield from (f"{line}: returns {name}" for name in types_of(content.get("schema", {})))


def http_fields(document):
    for name, schema in document["components"]["schemas"].items():
        yield f"field {name}"
        for member, inner in schema.get("properties", {}).items():
            yield f"field {name}.{member}"
            yield from (f"field {name}.{member}: {type_name}" for type_name in types_of(inner))


def members(value, path):
    """Yield the path of every member of a JSON value, and again with its type. A null may become anything."""
    if isinstance(value, dict):
        for name, inner in value.items():
            yield f"{path}.{name}"
            yield from members(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for inner in value:
            yield from members(inner, f"{path}[]")
    elif value is not None:
        yield f"{path}: {'number' if type(value) in (int, float) else type(value).__name__}"


def outputs(broker, commands):
    meanings = {
        "DATA": ["--data-dir", broker.data],
        "ADDRESS": ["-h", "127.0.0.1", "-p", broker.port],
        "CHANGED": [broker.directory / "changed.yaml"],
        "BACKUP": [broker.directory / "backup"],
        "FOLDER": [broker.directory],
    }
    for command, arguments in commands.items():
        words = [part for word in arguments.split() for part in meanings.get(word, [word])]
        output = output_of(*command.split(), *words, "--json")
        assert output.strip(), f"{command} has no output"
        for line in output.splitlines():
            yield from members(json.loads(line), f"output highway {command} --json ")


def served(directory):
    """Return the lines that need a running broker: those of the HTTP API, and of the commands' output."""
    port = free_port()
    bridges = {"up": {"addresses": [f"127.0.0.1:{free_port()}"], "topics": [{"from": "a/out", "to": "site/%t"}]}}
    broker = BrokerProcess(directory, topics=TOPICS, http={"bind": "127.0.0.1", "port": port}, bridges=bridges)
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
        output_of("ban", "client", "probe", "--data-dir", broker.data)  # this gives the device a refusal
        document = request(port, "/api/v1/openapi.json").json()
        lines = {*routes(document), *http_fields(document), *outputs(broker, WHILE_RUNNING)}
    return lines | set(outputs(broker, WHEN_STOPPED))


def offered(directory):
    """Return the lines of everything that this checkout offers. A broker runs in `directory` meanwhile."""
    schema = json.loads(output_of("config", "schema"))
    return {*flags(root_command, "highway"), *keys(schema, schema), *metrics(), *python_names(), *served(directory)}


def without_detail(line):
    return line.partition(": ")[0]


def documented(lines, manual):
    """Return the lines that a release promises, in order. A name without a detail is omitted if another line has it.

    The references and the OpenAPI document are generated, so they show everything but the output of commands. Such a
    field counts if the text `manual` has its name, and those of the fields around it, in code font or as JSON keys.
    """
    shown = set(re.findall(r'[`".](\w+)(?=[`".\[])', manual))

    def is_shown(line):
        return not line.startswith("output ") or shown.issuperset(re.findall(r"\.(\w+)", line))

    implied = {without_detail(line) for line in lines if line != without_detail(line)}
    return sorted(filter(is_shown, lines - implied))


def main():
    manual = "\n".join(page.read_text("utf-8") for page in ROOT.glob("docs/*.md"))
    with tempfile.TemporaryDirectory() as name:
        lines = documented(offered(Path(name)), manual)
    sys.stdout.writelines(f"{line}\n" for line in lines)


if __name__ == "__main__":
    main()
