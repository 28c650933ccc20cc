"""The LOG|TOPIC argument of commands that read messages: the name of an existing log, or else a topic filter."""

import shlex
from collections.abc import Collection

import click

from highway.cli.clients.admin_socket import check_topic_filter, entry_hint, listed
from highway.cli.console.exits import CommandError, Exit

TOPIC_ADVICE = "topics are case-sensitive, and `highway devices` lists them"


def _not_empty(_context: click.Context, _argument: click.Parameter, name: str) -> str:
    if not name:
        raise click.UsageError("the name is empty")
    return name


log_or_topic_argument = click.argument("log", metavar="LOG|TOPIC", callback=_not_empty)


def is_topic(name: str, logs: Collection[str], topic_options: Collection[str]) -> bool:
    """Return whether `name` is a topic filter rather than a log. Raises ClickException if it is neither."""
    for topic_filter in topic_options:
        check_topic_filter(topic_filter)
    if name in logs:
        return False
    if topic_options:
        text = f"there is no log {name!r}, and --topic selects within a log; existing logs: {listed(logs)}"
        raise CommandError(text + entry_hint(name, logs), Exit.NOT_FOUND)
    check_topic_filter(name)
    return True


def nothing_found(name: str, logs: Collection[str], *, has_history: bool = False) -> CommandError:
    """Return the error for an argument that neither names a log nor matches a stored message."""
    text = f"there is no log {name!r}, and no stored message on such a topic; existing logs: {listed(logs)}"
    if hint := entry_hint(name, logs):
        text += f"{hint}, or a topic filter; `highway tail` follows a filter in all its logs"
    elif "/" in name:
        text += f"; {TOPIC_ADVICE}"
    if has_history:
        text += "; `highway query` reads the history of deleted messages"
    return CommandError(text, Exit.NOT_FOUND)


def several_logs(topic_filter: str, logs: Collection[str], reason: str) -> CommandError:
    """Return the error for a topic filter that spans several logs when the command needs exactly one."""
    example = f"{shlex.quote(min(logs))} --topic {shlex.quote(topic_filter)}"
    text = f"{topic_filter!r} is in several logs: {listed(logs)}; {reason}; name one, as in: {example}"
    return CommandError(text, Exit.USAGE)
