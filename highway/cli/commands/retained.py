"""`highway retained`: list and delete the retained messages of the running broker."""

import sys
from pathlib import Path

import click

from highway.cli.clients.admin_socket import ask, check_can_confirm, check_topic_filter
from highway.cli.console.exits import CommandError, Exit
from highway.cli.console.nouns import Noun
from highway.cli.console.output import Row, age, json_option, print_object, print_objects, remark, size
from highway.cli.console.unknown_topics import remark_if_unknown
from highway.cli.installation.config_search import broker_options
from highway.foundations.log_lines import counted

_PAGE_ROWS = "5000"
_SHOWN_CHARS = 60


@click.group(cls=Noun)
def retained() -> None:
    """List and delete the retained messages of the running broker."""


@retained.command("list")
@click.argument("topic_filter", metavar="[FILTER]", default="#")
@broker_options
@json_option
def list_(topic_filter: str, data_dir: Path) -> None:
    """List the retained messages whose topics match FILTER, with the start of each payload."""
    check_topic_filter(topic_filter)
    rows = _matching(data_dir, topic_filter)
    print_objects(rows, _row, "no retained messages")
    if not rows:
        remark_if_unknown(data_dir, topic_filter)


@retained.command()
@click.argument("topic_filter", metavar="FILTER")
@click.option("--apply", "apply_it", is_flag=True, help="Delete without confirmation.")
@broker_options
@json_option
def rm(topic_filter: str, data_dir: Path, *, apply_it: bool) -> None:
    """Delete the retained messages whose topics match FILTER. Subscribers get an empty message on each topic.

    Without --apply, the command asks for confirmation. In a script, omitting --apply only prints the number of matching
    messages.
    """
    check_topic_filter(topic_filter)
    if not ask(data_dir, "GET", "retained", topic=topic_filter, limit="0")["total"]:
        remark_if_unknown(data_dir, topic_filter)
    if apply_it:
        found = ask(data_dir, "DELETE", "retained", topic=topic_filter)
    else:
        found = _delete_confirmed(data_dir, topic_filter)
    print_object(found, [f"{counted(found['deleted'], 'retained message')} deleted"])


def _delete_confirmed(data_dir: Path, topic_filter: str) -> Row:
    """Ask the user, and delete only the messages that the question has counted."""
    check_can_confirm(data_dir)
    ids = [message["id"] for message in _matching(data_dir, topic_filter) if message["can_delete"]]
    matching = counted(len(ids), "retained message")
    if not sys.stdin.isatty() or not click.confirm(f"Delete {matching}?", err=True):
        raise CommandError(f"nothing was deleted; --apply deletes {matching}", Exit.REFUSED)
    found: Row = ask(data_dir, "DELETE", "retained", body=ids, topic=topic_filter, listed="true")
    if changed := len(ids) - found["deleted"]:
        remark(f"highway: {counted(changed, 'message')} had been replaced or deleted since the question")
    return found


def _matching(data_dir: Path, topic_filter: str) -> list[Row]:
    rows: list[Row] = []
    after = None
    while page := ask(data_dir, "GET", "retained", topic=topic_filter, limit=_PAGE_ROWS, after=after)["messages"]:
        rows += page
        after = page[-1]["topic"]
    return rows


def _row(message: Row) -> dict[str, str]:
    return {
        "TOPIC": message["topic"],
        "AGE": age(message["timestamp"]),
        "QOS": str(message["qos"]),
        "SIZE": size(message["bytes"]),
        "PAYLOAD": message.get("payload", "(binary)")[:_SHOWN_CHARS],
    }
