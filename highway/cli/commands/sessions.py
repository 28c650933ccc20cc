"""`highway sessions`: list, show, reset and delete the sessions of the running broker."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click

from highway.cli.clients.admin_socket import ask, in_path
from highway.cli.console.nouns import Noun
from highway.cli.console.output import age, json_option, number, print_object, print_objects, span, table
from highway.cli.console.positions import POSITION
from highway.cli.console.usage_errors import wrong_arguments
from highway.cli.installation.config_search import broker_options
from highway.cli.steps.user_sessions import drop_sessions_of
from highway.clock import SystemClock
from highway.foundations.log_lines import counted, rfc3339


@click.group(cls=Noun)
def sessions() -> None:
    """List, show, reset and delete the sessions of the running broker.

    Exit code 1 when no broker runs on the data directory, 3 when the session doesn't exist.
    """


@sessions.command("list")
@broker_options
@json_option
def list_(data_dir: Path) -> None:
    """List every session: its state, its waiting messages, and how long its in-flight window has been full.

    SINCE is the time since the client connected or left. WAITING counts the messages that the client has yet to
    acknowledge, sent or not. LAG counts only the unsent ones. A number shown with <= is an upper bound, which may
    include messages on other topics.
    """
    print_objects(ask(data_dir, "GET", "sessions"), _row)


def _row(session: dict[str, Any]) -> dict[str, str]:
    return {
        "CLIENT": session["client"],
        "STATE": "BANNED" if session.get("banned") else session["state"],
        "SINCE": age(session["since_ms"]),
        "FROM": session["peer"] or "-",
        "SUBSCRIPTIONS": number(session["subscriptions"]),
        "LAG": _bound(session) + number(session["lag"]),
        "UNACKED": number(session["inflight"]),
        "OLDEST UNACKED": _where(session["oldest_unacked"]),
        "WINDOW FULL": age(session["window_full_since_ms"]),
        "EXPIRES": _expiry(session),
        "WAITING": _bound(session) + number(session["waiting_messages"]),
    }


def _where(unacked: dict[str, Any] | None) -> str:
    if unacked is None:
        return "-"
    return f"{unacked['log']}, offset {unacked['offset']}" if "log" in unacked else str(unacked["topic"])


def _expiry(session: dict[str, Any]) -> str:
    if session["expires_at_ms"] is not None:
        left_s = (session["expires_at_ms"] - SystemClock().now_ms()) / 1000
        return f"in {span(left_s)}" if left_s > 0 else f"{span(-left_s)} ago"
    if session["online"]:
        return "-" if session["persistent"] else "with its connection"
    return "never"


@sessions.command()
@click.argument("client")
@broker_options
@json_option
def show(client: str, data_dir: Path) -> None:
    """Show the session of CLIENT: its subscriptions and positions, what it missed, and what happened to it.

    \b
    waits for   the number of messages that the client has yet to acknowledge, sent or not; `lag` is the unsent ones
    stuck       the message that was unacknowledged at the end of three or more connections in a row
    largest     the largest unacknowledged message of a stuck client, if that is another one
    waiting     the first ten messages that the client has yet to acknowledge, oldest first
    history     events of the client's current and earlier sessions, with the latest time of each event
    missed      offsets that were deleted or damaged before the session had read them, on any topic of the log
    unused      offsets that the broker skipped after a crash or a restore
    skipped     messages that were not delivered because they were denied, expired or too large
    unacked by  the oldest offsets that each member of a shared subscription has received but not acknowledged
    """
    found = ask(data_dir, "GET", f"sessions/{in_path(client)}")
    lines = [f"{label:<14} {text}" for label, text in _facts(found)]
    positions = [_position(item) for item in found["positions"]]
    positions += [_position({**item, "source": item["name"], "state": "SHARED"}) for item in found["groups"]]
    print_object(found, [*lines, "", *table(positions)] if positions else lines)


def _facts(found: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield everything about a session except its positions, each with a label."""
    version = f" (MQTT {_VERSIONS[found['protocol']]})" if found["protocol"] else ""
    user = "" if found["user"] is None else f", user {found['user']}"
    yield "client", f"{found['client']}{version}{user}"
    since = age(found["since_ms"])
    where = f", connected for {since} from {found['peer']}" if found["online"] else f" for {since}, {_end(found)}"
    yield "state", f"{found['state']}{where}"
    for ban in found.get("banned", ()):
        yield "banned", f"{ban['kind']} {ban['name']}" + (f": {ban['reason']}" if ban["reason"] else "")
    yield "waits for", f"{_bound(found)}{counted(found['waiting_messages'], 'message')}"
    yield "lag", f"{_bound(found)}{counted(found['lag'], 'message')}, {span(found['lag_seconds'])}"
    oldest = f", the oldest in {_where(found['oldest_unacked'])}" if found["inflight"] else ""
    yield "unacked", f"{number(found['inflight'])}{oldest}"
    yield "window full", _window(found)
    if stuck := found["stuck"]:
        yield "stuck", f"{stuck['connections']} connections in a row ended without acknowledging {stuck['text']}"
        if largest := stuck["largest"]:
            yield "largest", largest["text"]
        yield "remedy", stuck["remedies"]
    for item in found["waiting"]:
        yield "waiting", item["text"] + (", sent and unacknowledged" if item["sent"] else "")
    for item in found["history"]:
        times = f" ({item['count']} times)" if item["count"] > 1 else ""
        yield "history", f"{rfc3339(item['when_ms'])} {item['event']}{times}"
    for item in found["filters"]:
        yield "subscription", _subscription(item, online=found["online"])
    for name, group in {group["name"]: group for group in found["groups"]}.items():
        more = group["members"] - len(group["clients"])
        yield "members", f"{name}: {', '.join(group['clients'])}" + (f" and {more} more" if more else "")
    for gap in found["missed"]:
        label = "unused" if gap["reason"] == "unclean-stop" else "missed"
        why = _WHY_MISSED.get(gap["reason"], gap["meaning"])
        yield label, f"{gap['log']} {gap['from']} to {gap['to']}: {why}"
    for item in found["skipped"]:
        last = f"; the last in log {item['log']} at offset {item['offset']}" if item["log"] else ""
        yield "skipped", f"{counted(item['messages'], 'message')}, {_WHY_SKIPPED[item['reason']]}{last}"
    for log in sorted({item["log"] for item in [*found["positions"], *found["groups"]] if item["compacted"]}):
        yield "compacted", f"{log} keeps only the newest message of each topic"
    for group in found["groups"]:
        for member, offsets in group["unacked"].items():
            yield "unacked by", f"{member}: {group['log']} {', '.join(map(str, offsets))}"


def _end(offline: dict[str, Any]) -> str:
    """Say when an offline session expires."""
    expires = _expiry(offline)
    return f"expired {expires}: a reconnect starts a new session" if expires.endswith("ago") else f"expires {expires}"


def _window(session: dict[str, Any]) -> str:
    """Describe how long the client's in-flight window has been full, and which limit applies."""
    since, limit = session["window_full_since_ms"], session["max_inflight"]
    if since is None:
        return "no"
    if session["inflight"] < limit:
        return f"for {age(since)}: its $share group waits for acknowledgements, by limits.share_ahead"
    return f"for {age(since)}: at {number(limit)}, the Receive Maximum or limits.max_inflight, or that of its listener"


def _subscription(subscription: dict[str, Any], *, online: bool) -> str:
    """Describe a subscription; if it is paused, say where it will continue."""
    no_local = ", No Local" if subscription["no_local"] else ""
    begun = "" if subscription["begun_ms"] is None else f", since {rfc3339(subscription['begun_ms'])}"
    text = f"{subscription['filter']} (QoS {subscription['qos']}{no_local}{begun})"
    if not subscription["paused"]:
        return text
    if subscription["revoked"]:
        return f"{text}, paused: revoked by a change of the user's claims"
    text += ", paused: the client may not read this topic" if online else ", paused when its client was last connected"
    waiting = [
        f"{counted(item['lag'], 'message')} from offset {item['next_offset']} of log {item['log']} on"
        for item in subscription["paused_at"]
        if item["lag"]
    ]
    return f"{text}; waiting: {', '.join(waiting)}" if waiting else text


_WHY_MISSED = {
    "retention": "deleted by retention, on any topic of the log",
    "corruption": "lost by corruption, on any topic of the log",
    "skipped": "skipped by an operator",
}
_WHY_SKIPPED = {
    "denied": "on topics that the client may not read",
    "expired": "which had expired",
    "too_large": "larger than the client accepts",
}
_VERSIONS = {3: "3.1", 4: "3.1.1", 5: "5.0"}


def _position(item: dict[str, Any]) -> dict[str, str]:
    return {
        "LOG": item["log"],
        "SUBSCRIPTION": item["source"] or "ordinary",
        "STATE": item["state"],
        "NEXT": str(item["next_offset"]),
        "END": str(item["high_watermark"]),
        "LAG": _bound(item) + number(item["lag"]),
    }


@sessions.command()
@click.argument("client")
@click.option("--to", "to", type=POSITION, required=True, help="New position.")
@click.option(
    "--skip", is_flag=True, help="Skip the waiting messages before that position. `--to latest` implies this."
)
@broker_options
@json_option
def reset(client: str, to: str, data_dir: Path, *, skip: bool) -> None:
    """Move the subscriptions of CLIENT to another position. Shared subscriptions and replays are not moved.

    The broker still resends unacknowledged messages. The exit code is 3 if the offset doesn't exist, or is ambiguous
    because the session reads several logs. It is 6 if waiting messages would be skipped without --skip.
    """
    found = ask(data_dir, "POST", f"sessions/{in_path(client)}/reset", to=to, skip="true" if skip else None)
    print_object(found, [f"{log}: continues at {offset}" for log, offset in found["positions"].items()])


@sessions.command()
@click.argument("client")
@click.option("--offset", type=click.IntRange(0), help="Skip the message with this offset, as `show` lists it.")
@click.option("--log", help="The log of that offset, if the client reads several logs.")
@click.option("--topic", help="Skip the largest message on this topic. Use it for a retained message.")
@broker_options
@json_option
def skip(client: str, offset: int | None, log: str | None, topic: str | None, data_dir: Path) -> None:
    """Drop a message that waits for CLIENT, such as a wrong command or one that is too large; by default the oldest.

    If the message has been sent, the client is disconnected. It receives its other messages and a notice of the gap.
    The message stays in the log for all other subscribers. Exit code 6 when there is nothing to skip.
    """
    choice = {"offset": None if offset is None else str(offset), "log": log, "topic": topic}
    found = ask(data_dir, "POST", f"sessions/{in_path(client)}/skip", **choice)
    print_object(found, [f"{client}: skipped {found['text']}"])


@sessions.command()
@click.argument("client")
@broker_options
@json_option
def disconnect(client: str, data_dir: Path) -> None:
    """Close the connection of CLIENT, which may reconnect.

    A persistent session stays. The client's unacknowledged QoS 1 messages of a group go to the other members.
    """
    ask(data_dir, "POST", "disconnect", client=client)
    print_object({"client": client, "disconnected": True}, [f"{client}: disconnected"])


@sessions.command()
@click.argument("client", required=False)
@click.option("--user", metavar="PATTERN", help="List the sessions of a user, or of all with a prefix, as in 'acme-*'.")
@click.option("--apply", "apply_it", is_flag=True, help="Delete the sessions that --user lists.")
@broker_options
@json_option
def drop(client: str | None, user: str | None, data_dir: Path, *, apply_it: bool) -> None:
    """Delete the session of CLIENT: its subscriptions, positions and unacknowledged messages.

    The client is disconnected, and gets a new session when it reconnects.
    """
    if client is not None and user is None:
        ask(data_dir, "DELETE", f"sessions/{in_path(client)}")
        print_object({"client": client, "dropped": True}, [f"{client}: dropped"])
    elif user is not None and client is None:
        drop_sessions_of(user, data_dir, apply_it=apply_it)
    else:
        raise wrong_arguments("give either CLIENT or --user PATTERN")


def _bound(row: dict[str, Any]) -> str:
    """Return the prefix "<=" if the row's lag is only an upper bound, or ""."""
    return "<=" if row["lag_is_upper_bound"] else ""
