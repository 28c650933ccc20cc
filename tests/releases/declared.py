"""List the flags, configuration keys and exported names of the installed Highway.

This file also runs with the Python of an earlier release, so it imports nothing from the tests.
"""

import importlib
import json
import sys
from types import ModuleType

import click
from click.testing import CliRunner

from highway.cli.main import highway

PACKAGES = ("", ".broker", ".config", ".errors", ".jetstream", ".metrics", ".mqtt", ".storage")


def flags(command, words, skipped=None):
    yield f"command {words}"
    first = next((one for one in command.params if isinstance(one, click.Argument)), None)
    if skipped is None and first is not None:
        # A choice as the first argument is typed like a subcommand.
        for choice in getattr(first.type, "choices", ()):
            yield from flags(command, f"{words} {choice}", first)
    for parameter in set(command.params) - {skipped}:
        is_option = isinstance(parameter, click.Option)
        for name in [*parameter.opts, *parameter.secondary_opts] if is_option else ["ARGUMENT"]:
            flag = f"flag {words} {name}" + (" VALUE" if is_option and not parameter.is_flag else "")
            yield flag
            yield from (f"{flag}: {choice}" for choice in getattr(parameter.type, "choices", ()))
            if not parameter.required:
                yield f"{flag} is optional"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from flags(command.get_command(context, name), f"{words} {name}")


def keys(schema, node, path):
    if "$ref" in node:
        node = schema["$defs"][node["$ref"].rpartition("/")[2]]
    yield f"key {path or '.'}"
    yield from (f"key {path}: {value}" for value in node.get("enum", ()))
    for inner in node.get("anyOf", ()):
        yield from keys(schema, inner, path)
    for name, inner in node.get("properties", {}).items():
        yield from keys(schema, inner, f"{path}.{name}")
    for inner in node.get("items"), node.get("additionalProperties"), *node.get("patternProperties", {}).values():
        if isinstance(inner, dict):
            yield from keys(schema, inner, f"{path}.*")


def exported_names():
    for package in PACKAGES:
        module = importlib.import_module(f"highway{package}")
        for name in getattr(module, "__all__", [name for name in vars(module) if not name.startswith("_")]):
            if not isinstance(value := getattr(module, name), ModuleType):
                yield f"name highway{package}.{name}"
            if isinstance(value, type) and issubclass(value, Exception):
                yield from (f"error highway{package}.{name} is a {base.__name__}" for base in value.__mro__[1:-3])


def declared():
    schema = json.loads(CliRunner().invoke(highway, ["config", "schema"], catch_exceptions=False).stdout)
    return {*flags(highway, "highway"), *keys(schema, schema, ""), *exported_names()}


if __name__ == "__main__":
    sys.stdout.write("\n".join(declared()))
