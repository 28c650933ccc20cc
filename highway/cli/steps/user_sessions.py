"""`highway sessions drop --user`: preview or delete the sessions of some users."""

from pathlib import Path
from typing import Any

from highway.cli.clients.admin_socket import ask
from highway.cli.console.output import number, print_object, table
from highway.cli.console.terminal import say
from highway.foundations.log_lines import counted

_PATH = "user-sessions"


def drop_sessions_of(pattern: str, data_dir: Path, *, apply_it: bool) -> None:
    """List the sessions of the users that match `pattern`, and with `apply_it` delete them."""
    found = ask(data_dir, "GET", _PATH, user=pattern)
    if apply_it:
        found = _drop(pattern, data_dir, found["count"])
    lines = list(table([_row(session) for session in found["sessions"]]))
    if more := found["count"] - len(found["sessions"]):
        lines.append(f"and {number(more)} more")
    print_object({"user": pattern, "applied": apply_it, **found}, [*lines, _verdict(found, is_applied=apply_it)])
    if apply_it and (left := ask(data_dir, "GET", _PATH, user=pattern)["count"]):
        why = "their clients have reconnected or moved; remove or ban the users, and run the command again"
        say(f"warning: these users have {counted(left, 'session')} again: {why}", err=True)


def _drop(pattern: str, data_dir: Path, expected: int) -> dict[str, Any]:
    """Repeat the request, whose time is limited. Stop at `expected`, because clients may keep reconnecting."""
    dropped: dict[str, Any] = ask(data_dir, "DELETE", _PATH, user=pattern)
    last = dropped
    while last["count"] and dropped["count"] < expected:
        last = ask(data_dir, "DELETE", _PATH, user=pattern)
        dropped["count"] += last["count"]
        dropped["online"] += last["online"]
    return dropped


def _row(session: dict[str, Any]) -> dict[str, str]:
    return {"USER": session["user"], "CLIENT": session["client"], "STATE": "online" if session["online"] else "offline"}


def _verdict(found: dict[str, Any], *, is_applied: bool) -> str:
    if not found["count"]:
        return "no session has such a user; --user takes a whole name, or a prefix followed by *, such as 'acme-*'"
    sessions = f"{counted(found['count'], 'session')} ({number(found['online'])} online)"
    return f"{sessions} dropped" if is_applied else f"nothing was changed; --apply drops {sessions}"
