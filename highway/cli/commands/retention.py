"""`highway retention`: show what will be deleted, and delete old messages by hand."""

import sys
from pathlib import Path
from typing import Any

import click

from highway.broker.history_logs import is_history_log
from highway.cli.clients.admin_socket import ask
from highway.cli.console.exits import CommandError, Exit
from highway.cli.console.nouns import Noun
from highway.cli.console.output import json_option, number, print_objects, remark, size, wants_json
from highway.cli.console.positions import POSITION
from highway.cli.console.terminal import say, say_lines
from highway.cli.installation.config_search import broker_options

_NOTHING = "nothing to delete"
_NEWEST_STAYS = "the newest segment of a history stays, with what was written in up to 30 days"
_NOTHING_STAYS = "a cluster deletes all history that was written before this time, even the newest readings"


@click.group(cls=Noun, listing="plan")
def retention() -> None:
    """Show what the running broker will delete, and delete old messages by hand.

    The broker deletes whole segments, the oldest first, but never the active one. A cluster has no segments: it deletes
    whole batches of messages, including the newest.
    """


@retention.command("plan")
@click.argument("log", required=False)
@click.option("--before", type=POSITION, help="Show what `trim --before FROM` would delete.")
@broker_options
@json_option
def show_plan(data_dir: Path, log: str | None, before: str | None) -> None:
    """Print what would be deleted now from LOG or from all logs: segments, records, bytes and offsets.

    Without --before, the command shows the data that exceeds `retention` or a size limit. The broker deletes this
    data within `storage.reaper_interval`. A second table shows the backlogs, which are kept beyond a default limit
    because a reader waits for them. With --json, the command prints only deletions; `highway log list --json` has each
    log's `backlog`.
    """
    if before is not None and log is None:
        raise click.UsageError("--before needs a LOG")
    planned = ask(data_dir, "GET", "retention", log=log, before=before)
    backlogs = [] if before is not None or wants_json() else _backlogs(data_dir, log)
    print_objects(planned, _row, _NOTHING)
    if backlogs:
        say_lines("\nkept beyond the default limits, because a reader waits:")
        print_objects(backlogs, _backlog_row)
    for warning in dict.fromkeys(deletion["warning"] for deletion in planned if "warning" in deletion):
        remark(warning)


@retention.command()
@click.argument("log")
@click.option("--before", type=POSITION, required=True, help="First record to keep.")
@click.option("--apply", "apply_it", is_flag=True, help="Delete without confirmation.")
@broker_options
@json_option
def trim(data_dir: Path, log: str, before: str, *, apply_it: bool) -> None:
    """Delete the segments of LOG that end before the position FROM. This can't be undone.

    Without --apply, the command prints what it would delete and asks for confirmation. In a script, nothing is deleted
    without --apply. Deleted offsets are never reused, and subscribers can detect the gap.

    The readings of the deleted messages stay in the history of LOG, if it has one. To delete old history, trim the log
    _history-LOG. On a single broker, the newest history segment is kept, which covers up to 30 days of writes. A
    cluster deletes everything that was written before FROM.
    """
    query = {"log": log, "before": before}
    planned = ask(data_dir, "GET", "retention", **query)
    is_cluster = "nodes" in ask(data_dir, "GET", "status")
    for history in (deletion["history"] for deletion in planned if "history" in deletion):
        remark(f"their readings stay in the history; `highway retention trim {history}` deletes old history")
    if is_history_log(log):
        remark(_NOTHING_STAYS if is_cluster else _NEWEST_STAYS)
    if not planned or apply_it:
        done = ask(data_dir, "POST", "retention/trim", **query) if planned else []
        why = f"no segment ends before {before}, and the broker deletes only whole segments; a size limit deletes more"
        if is_cluster:
            why = f"no batch of messages ends before {before}, and a cluster deletes only whole batches"
        print_objects(done, _row, f"{_NOTHING}: {why}")
        return
    print_objects(planned, _row)
    if not sys.stdin.isatty() or not click.confirm("Delete this?", err=True):
        raise CommandError("nothing was deleted; use --apply to delete", Exit.REFUSED)
    ask(data_dir, "POST", "retention/trim", **query)
    say("deleted", err=True)


def _backlogs(data_dir: Path, name: str | None) -> list[dict[str, Any]]:
    logs = ask(data_dir, "GET", "topics")
    return [log["backlog"] | {"log": log["log"]} for log in logs if log.get("backlog") and name in (None, log["log"])]


def _backlog_row(backlog: dict[str, Any]) -> dict[str, str]:
    return {
        "LOG": backlog["log"],
        "RECORDS": number(backlog["records"]),
        "BYTES": size(backlog["bytes"]),
        "OFFSETS": f"{backlog['from_offset']}..{backlog['to_offset'] - 1}",
        "KEPT FOR": backlog["reader"],
    }


def _row(deletion: dict[str, Any]) -> dict[str, str]:
    first, last = deletion["from_offset"], deletion["to_offset"] - 1
    return {
        "LOG": deletion["log"],
        "SEGMENTS": number(deletion["segments"]),
        "RECORDS": number(deletion["records"]),
        "BYTES": size(deletion["bytes"]),
        "OFFSETS": f"{first}..{last}" if first <= last else "already deleted, except for the files",
    }
