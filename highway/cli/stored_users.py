"""`highway users --stored`: manage the users that a running broker stores, through its admin socket."""

import csv
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from highway.cli.admin_socket import ask, listed
from highway.cli.exits import CommandError, Exit
from highway.cli.output import Row, print_objects
from highway.cli.terminal import say
from highway.config.passwords import MAX_STORED_NAMES
from highway.errors import HighwayError
from highway.log_lines import counted, rfc3339

# Even long names fit into the body of a request.
_AT_ONCE = MAX_STORED_NAMES // 2


def stored_names(data_dir: Path) -> set[str]:
    """Return the names of all stored users."""
    return {user["name"] for user in ask(data_dir, "GET", "users")}


def give_secrets(data_dir: Path, new: Sequence[str], existing: Sequence[str], until: str | None) -> None:
    """Make the `new` users, rotate the `existing` ones, and print their secrets as CSV as soon as they are stored."""
    heading = [("user", "secret")]
    # The rotation comes first, so that a wrong `until` changes nothing.
    for path, names, time in (("users/rotate", existing, until), ("users", new, None)):
        for part in _parts(names):
            rows = [(user["name"], user["secret"]) for user in ask(data_dir, "POST", path, body=part, old_until=time)]
            try:
                csv.writer(sys.stdout, lineterminator="\n").writerows(heading + rows)
                sys.stdout.flush()
            except (OSError, UnicodeError) as error:
                raise HighwayError(f"can't print the secrets; repeat the command with --replace: {error}") from error
            heading = []
    if new:
        say(f"{counted(len(new), 'user')} stored", err=True)
    if existing:
        end = "" if until is None else f", or until {until}"
        say(f"{counted(len(existing), 'secret')} rotated; an old one works until the new one is used{end}", err=True)


def remove_stored(data_dir: Path, names: Sequence[str]) -> None:
    """Remove users. Raises CommandError, after removing the others, if one doesn't exist."""
    answers = [ask(data_dir, "DELETE", "users", body=part) for part in _parts(names)]
    say(f"{counted(sum(answer['removed'] for answer in answers), 'stored user')} removed", err=True)
    if in_files := [name for answer in answers for name in answer["in_password_file"]]:
        say(f"warning: a password file still lets these log in: {listed(in_files)}", err=True)
    if unknown := [name for answer in answers for name in answer["unknown"]]:
        raise CommandError(f"there is no such stored user: {listed(unknown)}", Exit.NOT_FOUND)


def _parts(names: Sequence[str]) -> Iterator[Sequence[str]]:
    return (names[start : start + _AT_ONCE] for start in range(0, len(names), _AT_ONCE))


def list_stored(data_dir: Path) -> None:
    """Print the stored users. As in the list of a file, `user` has the name."""
    print_objects([{"user": user["name"], **user} for user in ask(data_dir, "GET", "users")], _row, "no stored users")


def _row(user: Row) -> dict[str, str]:
    state = "current"
    if user["in_password_file"]:
        state = "a password file has this name"
    elif user["rotating"]:
        end = "" if user["old_until_ms"] is None else f"; the old one is valid until {_time(user['old_until_ms'])}"
        state = f"new one of {_time(user['rotated_ms'])} not used yet{end}"
    return {"USER": user["name"], "SINCE": _time(user["since_ms"]), "SECRET": state}


def _time(time_ms: int) -> str:
    return rfc3339(time_ms)[:19] + "Z"
