"""`highway users`: manage a password file in mosquitto's format."""

import csv
import functools
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from highway.cli.config_search import config_option, find_configuration, unused_file_hint
from highway.cli.exits import CommandError, Exit
from highway.cli.name_lists import read_names
from highway.cli.nouns import Noun
from highway.cli.output import json_option, print_object
from highway.cli.terminal import say
from highway.config.passwords import (
    GENERATED_PREFIX,
    change_password_file,
    change_users,
    editing,
    generate_secret,
    hash_kind,
    hash_password,
    load_passwords,
    user_name_fault,
)
from highway.config.sources import find_password_file
from highway.config.text_files import decode_text
from highway.errors import HighwayError
from highway.log_lines import counted

_MAX_NAMES_BYTES = 16 * 1024 * 1024
_MAX_NAMES = 500_000  # about as many as a password file can have
_OWN_HEADINGS = re.compile(r"\W*user\W+secret\W*")


@click.group(cls=Noun)
def users() -> None:
    """Manage the users in the password file of `auth: password_file:`.

    A running broker reads the changed file with `highway reload`. The commands ask for passwords, or read one line from
    standard input. Passwords are never arguments, because all users of the machine can see those.
    """


def _file_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options -c and --file to `command`, which gets the password file as `path`."""

    @config_option()
    @click.option(
        "--file", "file", type=click.Path(path_type=Path), help="Password file.  [default: that of the configuration]"
    )
    @functools.wraps(command)
    def with_file(*args: Any, config_file: Path | None, file: Path | None, **options: Any) -> Any:
        return command(*args, path=file if file is not None else _find(config_file), **options)

    return with_file


def _find(config_file: Path | None) -> Path:
    """Return the password file that a configuration names. It may not exist yet."""
    source = find_configuration(config_file)
    config_file = source.path
    if config_file is None:
        advice = "name the password file with --file, or its configuration with -c"
        raise click.UsageError(unused_file_hint(source) or advice)
    path = find_password_file(config_file)
    if path is None:
        raise CommandError(
            f"{config_file} names no password file in `auth:`; name that of a listener with --file, "
            "or replace its `anonymous: true` with `password_file: passwd`",
            Exit.USAGE,
        )
    return path


def _read_password() -> bytes:
    """Ask for the password twice on a terminal, or read it once from a pipe."""
    if sys.stdin.isatty():
        text = click.prompt("Password", hide_input=True, confirmation_prompt="Repeat password", err=True)
    else:
        text = sys.stdin.readline().removesuffix("\n").removesuffix("\r")
    if not text:
        raise CommandError("no password: standard input is empty", Exit.USAGE)
    return str(text).encode()


def _write(path: Path, name: str, password: bytes | None, done: str) -> None:
    """Change the password file, and print what was `done`. Without a password, the user is removed."""
    stored = None if password is None else hash_password(password)
    with editing(path):
        change_password_file(path, name, stored)
    say(f"{name}: {done} {path}; `highway reload` applies it to a running broker", err=True)


_name = click.argument("name")


@users.command()
@_name
@_file_options
def add(name: str, path: Path) -> None:
    """Add the user NAME, and ask for the password. If the file doesn't exist, create it, readable only for its owner.

    Exit code 6 when the user exists.
    """
    if fault := user_name_fault(name):
        raise click.BadParameter(fault, param_hint="NAME")
    if path.exists() and name in load_passwords(path).hashes:
        raise CommandError(
            f"{path} already has a user {name!r}; `highway users passwd` changes the password", Exit.REFUSED
        )
    _write(path, name, _read_password(), "added to")


@users.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option("--replace", is_flag=True, help="Give new secrets to users that exist.")
@_file_options
def generate(names: tuple[str, ...], path: Path, *, replace: bool) -> None:
    """Add users with random secrets, and print them as CSV with the columns user and secret.

    Without NAME, or with -, the names are read from standard input, one on each line, or as a CSV table with a column
    `user`, such as the output of this command. Keep the output: the file has only hashes.
    A device sends its secret as the password. Such logins are much faster than those with typed passwords.

    Exit code 6 when a user exists. After an error in the names or the output, no user is changed.
    """
    given = _names_from_input() if names in ((), ("-",)) else [("NAME", name) for name in names]
    _check_new_names(given)
    with editing(path):
        known = load_passwords(path).hashes if path.exists() else {}
        existing = [name for _, name in given if name in known]
        if existing and not replace:
            more = f" and {len(existing) - 1:,} more of these" if len(existing) > 1 else ""
            why = f"{path} already has a user {existing[0]!r}{more}; --replace gives existing users new secrets"
            raise CommandError(why, Exit.REFUSED)
        generated = {name: generate_secret() for _, name in given}
        change_users(path, {name: stored for name, (_, stored) in generated.items()})
        try:
            table = csv.writer(sys.stdout, lineterminator="\n")
            table.writerow(("user", "secret"))
            table.writerows((name, secret) for name, (secret, _) in generated.items())
            sys.stdout.flush()
        except (OSError, UnicodeError) as error:
            # The new secrets were not printed, and the next reload would lock the devices out.
            change_users(path, {name: known.get(name) for name in generated})
            raise HighwayError(f"can't print the secrets, so no user was changed: {error}") from error
    count = counted(len(generated), "user")
    say(f"{count} written to {path}; `highway reload` applies it to a running broker", err=True)


def _names_from_input() -> list[tuple[str, str]]:
    """Return (place, name) for each name in standard input."""
    data = b"" if sys.stdin.isatty() else sys.stdin.buffer.read(_MAX_NAMES_BYTES + 1)
    if len(data) > _MAX_NAMES_BYTES or data.count(b"\n") > _MAX_NAMES:
        raise CommandError(f"standard input has more than 16 MiB or {_MAX_NAMES:,} lines", Exit.USAGE)
    names, heading = read_names(decode_text(data, "standard input"), "standard input")
    if heading:
        say(f"using the names below the heading {heading!r}", err=True)
    if not names:
        raise CommandError("no names: pass them as arguments, or one on each line of standard input", Exit.USAGE)
    return names


def _check_new_names(given: list[tuple[str, str]]) -> None:
    """Raise CommandError for the first (place, name) that can't be used."""
    seen = set()
    for place, name in given:
        fault = user_name_fault(name)
        if name in seen:
            fault = "this name is given twice"
        elif _OWN_HEADINGS.fullmatch(name):  # the names that follow have secrets in them
            fault = "these are the headings of a table; pass it on standard input, with commas between its columns"
        elif name.startswith(("=", "+", "-", "@")):
            # Escaping the name in the output would give the device a wrong name.
            fault = "a spreadsheet would read this name as a formula; begin it with a letter or a digit"
        if fault:
            raise CommandError(f"{place}: {name[:80]!r}: {fault}", Exit.USAGE)
        seen.add(name)


@users.command()
@_name
@_file_options
def passwd(name: str, path: Path) -> None:
    """Change the password of the user NAME."""
    _require(path, name)
    _write(path, name, _read_password(), "password changed in")


@users.command()
@_name
@_file_options
def rm(name: str, path: Path) -> None:
    """Remove the user NAME. `highway reload` then disconnects the clients of that user."""
    _require(path, name)
    _write(path, name, None, "removed from")


def _require(path: Path, name: str) -> None:
    if name not in load_passwords(path).hashes:
        raise CommandError(f"{path} has no user {name!r}", Exit.NOT_FOUND)


_KINDS = {
    "argon2id": "argon2id",
    "7": "PBKDF2-SHA512",
    "PBKDF2": "PBKDF2",
    "6": "SHA-512, weak: set the password again",
}


@users.command("list")
@_file_options
@json_option
def list_(path: Path) -> None:
    """List the users, and how their passwords are hashed."""
    for name, stored in load_passwords(path).hashes.items():
        kind = hash_kind(stored)
        shown = "generated secret" if stored.startswith(GENERATED_PREFIX) else _KINDS[kind]
        print_object({"user": name, "hash": kind}, [f"{name:<24} {shown}"])
