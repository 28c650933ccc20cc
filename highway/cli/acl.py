"""`highway acl`: test the access rules, and import those of mosquitto."""

import json
from pathlib import Path

import click

from highway.broker.access.authorisation import Permission, deciding_rule
from highway.cli.admin_socket import check_topic_filter, warn_of_filter
from highway.cli.config_search import config_option, find_configuration
from highway.cli.exits import Exit
from highway.cli.nouns import Noun
from highway.cli.output import json_option, print_object
from highway.cli.terminal import print_data, say
from highway.config import Settings
from highway.config.mosquitto_acl import MOSQUITTO_OPTIONS, convert_acl
from highway.config.text_files import read_text
from highway.errors import ConfigError

ACTIONS = ("publish", "subscribe", "replay", "fetch")
_MAX_ACL_BYTES = 16 * 1024 * 1024


@click.group(cls=Noun, listing=None)
def acl() -> None:
    """Test access rules (ACLs), and import mosquitto ACL files.

    `highway config show` prints the rules, under `auth`.
    """


@acl.command()
@click.argument("user")
@click.argument("action", type=click.Choice(ACTIONS))
@click.argument("topic")
@config_option()
@click.option("-i", "--id", "client", help="Client id, for rules with `client` or %c.  [default: none]")
@click.option("--listener", help="Name of the client's listener, for rules with `listener`.")
@json_option
def test(user: str, action: str, topic: str, config_file: Path | None, client: str | None, listener: str | None) -> int:
    """Print whether USER may do ACTION on TOPIC, and the file and line of the rule that decides.

    USER "" stands for a client without a user name. If TOPIC contains + or #, a single rule must allow all matching
    topics. Plugins are not consulted. Exit code 6 when access is denied.
    """
    check_topic_filter(topic)
    warn_of_filter(topic)
    source = find_configuration(config_file)
    settings = source.load()
    rules, listener = settings.broker.acl, _listener_of(settings, listener)
    if rules is None:
        allowed, where, why = True, None, "there are no rules"
    else:
        rule = deciding_rule(
            rules, user or None, client or "", Permission[action.upper()], topic.encode(), listener=listener
        )
        allowed, where = rule is not None and rule.allow, None if rule is None else rule.where
        why = (
            "no rule matches"
            if rule is None
            else f"{rule.where}: {'allow' if rule.allow else 'deny'} {rule.topic_filter.decode()}"
        )
        if not allowed and action == "subscribe" and settings.broker.acl_grants_wide:
            why += "; the subscription is granted, but gets only messages that a rule allows"
    if source.path is None:
        why += " (built-in configuration; -c FILE tests yours)"
    found = {"user": user, "action": action, "topic": topic, "allowed": allowed, "rule": where}
    found["configuration"] = str(source)
    print_object(found, [f"{'allowed' if allowed else 'denied'}: {why}"])
    return Exit.SUCCESS if allowed else Exit.REFUSED


def _listener_of(settings: Settings, name: str | None) -> str:
    """Return the listener to test. Raises UsageError if `name` is unknown, or is needed by the rules but missing."""
    names = list(settings.file.listeners)
    if name is None and (len(names) == 1 or not settings.broker.rules_name_listeners):
        return names[0]
    if name is None or name not in names:
        raise click.UsageError(f"name the client's listener with --listener: one of {', '.join(names)}")
    return name


@acl.command("import")
@click.argument("file", type=click.Path(path_type=Path))
def import_(file: Path) -> None:
    """Convert the mosquitto ACL file FILE to an `auth:` section for Highway.

    The rules are printed in the order in which mosquitto applies them. The command reports each line that grants less
    access in Highway than in mosquitto. If a line is invalid, no rules are printed, and the exit code is 2.
    """
    converted = convert_acl(read_text(file, _MAX_ACL_BYTES, errors="replace"))
    if converted.errors:
        raise ConfigError([f"{file}:{number}: {text}" for number, text in converted.errors])
    for number, text in converted.notes:
        say(f"{file}:{number}: {text}", err=True)
    say("auth:")
    for key, value in MOSQUITTO_OPTIONS.items():
        say(f"  {key}: {value}")
    say("  acl:" if converted.rules else "  acl: []")
    for rule in converted.rules:
        print_data(f"    - {json.dumps(rule, ensure_ascii=False)}")
    refused = "subscriptions that are wider than a rule, and clients whose will is denied"
    say(f"keep {' and '.join(MOSQUITTO_OPTIONS)}: without them Highway refuses {refused}", err=True)
