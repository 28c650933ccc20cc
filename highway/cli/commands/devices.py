"""`highway devices`: which topics are silent or have an alarm, and which clients were refused."""

import math
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from highway.alarms.kinds import describe_alarm
from highway.cli.clients.admin_socket import ask, check_topic_filter
from highway.cli.console.exits import CommandError, Exit
from highway.cli.console.output import Row, age, json_option, number, print_object, print_objects, span, wants_json
from highway.cli.console.terminal import say
from highway.cli.console.unknown_topics import remark_if_unknown
from highway.cli.installation.config_search import broker_options
from highway.foundations.log_lines import counted
from highway.foundations.typos import nearest

_TABLE_ROWS = 100
_ALL_ROWS = 10**9
_OVERLAP = 0.05  # the part of a page that the next one repeats


@click.command()
@click.argument("search", required=False)
@click.option("--silent", is_flag=True, help="Only silent and overdue topics.")
@click.option("--limit", type=click.IntRange(min=1), help=f"Row limit.  [default: {_TABLE_ROWS}; all with --json]")
@click.option("--forget", metavar="FILTER", help="Remove these topics from the list, until their next message.")
@broker_options
@json_option
def devices(search: str | None, limit: int | None, forget: str | None, data_dir: Path, *, silent: bool) -> None:
    """List the topics and clients of the running broker, silent ones first.

    SEARCH is a topic filter, or text to find in a topic, a client id or the reason for a refusal.

    A topic is `silent` if it has received no message for its `silent_after` duration. Without that key, a topic that
    reports regularly is `overdue` after three of its usual intervals. `alarm` means that a value alarm is firing. The
    client shown for a topic is its last publisher, which may be a gateway.
    """
    if forget is not None:
        if search or silent or limit:
            raise click.UsageError("--forget removes all topics that match its filter; leave out the other selections")
        _forget(data_dir, forget)
        return
    limit = limit or (_ALL_ROWS if wants_json() else _TABLE_ROWS)
    selection = {"search": search, "state": "silent,overdue" if silent else None}
    ask_page = partial(ask, data_dir, "GET", "devices", **selection)
    rows, page = _first_rows(ask_page, limit)
    is_cut = len(rows) == limit < page["total"]
    rows = _with_latest_refusals(rows, ask_page, is_cut=is_cut)
    has_alarms = any(row["alarms"] for row in rows)
    print_objects(rows, partial(_row, has_alarms=has_alarms), _nothing_found(search, silent=silent))
    if is_cut:
        say(f"highway: these are {len(rows):,} of {page['total']:,}; --limit shows more", err=True)
    if not page["complete"]:
        say("highway: topics may be missing: older messages are being read, or the list is full", err=True)


def _first_rows(ask_page: Callable[..., Row], limit: int) -> tuple[list[Row], Row]:
    """Join the pages of the list; return up to `limit` rows, and the last page.

    A row that changes its state between two pages shifts the others. Pages therefore overlap, and a page counts only if
    it starts with a row that is already known in that state.
    """
    rows: dict[tuple[str | None, str | None], Row] = {}
    skip = overlap = 0
    while True:
        page = ask_page(skip=str(skip), limit=str(limit))
        found = {(row["topic"], None if row["topic"] else row["client"]): row for row in page["devices"]}
        first = next(iter(found), None)
        if skip and overlap and not (first in rows and rows[first]["state"] == found[first]["state"]):
            skip = max(0, skip - 10 * overlap)
            continue
        for name, row in found.items():
            if name in rows and rows[name]["state"] != row["state"]:
                del rows[name]  # so that it moves among the rows of its new state
            rows[name] = row
        if len(rows) >= limit or skip + len(found) >= page["total"]:
            return list(rows.values())[:limit], page
        overlap = min(math.ceil(len(found) * _OVERLAP), len(found) - 1)
        skip += len(found) - overlap


def _with_latest_refusals(rows: list[Row], ask_page: Callable[..., Row], *, is_cut: bool) -> list[Row]:
    """Fill the places of the refused clients without a topic with those that were refused last, the latest first.

    The broker sorts them by id, to keep its pages stable. But users look for the device that has just failed.
    """

    def is_refused(row: Row) -> bool:
        return row["state"] == "refused" and not row["topic"]

    lacks_some = is_cut and is_refused(rows[-1])
    known = _first_rows(partial(ask_page, state="refused"), _ALL_ROWS)[0] if lacks_some else rows
    latest = iter(sorted(filter(is_refused, known), key=lambda row: -row["refusal"]["when_ms"]))
    return [placed for row in rows if (placed := next(latest, None) if is_refused(row) else row)]


def _nothing_found(search: str | None, *, silent: bool) -> str:
    """Return the text for an empty list. SEARCH may have been meant as a verb or an option, or be a wrong filter."""
    if not search:
        return "no topic is silent" if silent else "no device found"
    if option := nearest(search, ["--silent", "--forget", "--help"], likeness=0.9):
        advice = f"did you mean {option}?"
    elif not set(search).isdisjoint("+#*"):
        advice = "write wildcards as in 'hall/+/air' or 'hall/#'; a filter must match the whole topic"
    else:
        advice = f"to list all, run `highway devices{' --silent' if silent else ''}` without it"
    return f"no {'silent topic' if silent else 'device'} matches the search {search!r}; {advice}"


def _forget(data_dir: Path, topic_filter: str) -> None:
    check_topic_filter(topic_filter)
    found = ask(data_dir, "DELETE", "devices", topic=topic_filter)
    if not found["deleted"]:
        remark_if_unknown(data_dir, topic_filter)
        raise CommandError(f"no topic in the list matches {topic_filter!r}", Exit.NOT_FOUND)
    print_object(found, [f"{counted(found['deleted'], 'topic')} forgotten"])


def _row(device: Row, *, has_alarms: bool) -> dict[str, str]:
    refusal = device["refusal"]
    alarms = [f"{describe_alarm(alarm)} for {age(alarm['since'])}" for alarm in device["alarms"]]
    return {
        "STATE": device["state"],
        "TOPIC": device["topic"] or "-",
        **({"ALARMS": ", ".join(alarms) or "-"} if has_alarms else {}),
        "LAST": age(device["last_ms"]),
        "EVERY": "-" if device["interval_ms"] is None else span(device["interval_ms"] / 1000),
        "CLIENT": device["client"] or "-",
        "ONLINE": {True: "yes", False: "no", None: "-"}[device["online"]],
        "WAITING": ("<=" if device["waiting_is_upper_bound"] else "") + number(device["waiting"]),
        "LAST REFUSAL": f"{refusal['reason']} ({age(refusal['when_ms'])} ago, {refusal['peer']})" if refusal else "",
    }
