"""Keep the text of users from acting on a terminal: a topic or payload must not clear the screen or forge a line.

Lines for people are always escaped. Data, such as payloads and CSV, is escaped only on a terminal, so that pipes and
files get its exact bytes.
"""

import sys

import click

from highway.log_lines import printable


def say(line: str, *, err: bool = False) -> None:
    """Print one line for people, to standard error with `err`."""
    click.echo(printable(line), err=err)  # noqa: TID251  this is the one way to it


def say_lines(text: str, *, err: bool = False) -> None:
    """Print text for people that has line breaks of its own."""
    for line in text.split("\n"):
        say(line, err=err)


def print_data(data: bytes | str, *, end: bytes = b"\n") -> None:
    """Write data to standard output at once."""
    sys.stdout.flush()
    sys.stdout.buffer.write(shown_data(data.encode() if isinstance(data, str) else data) + end)
    sys.stdout.buffer.flush()


def shown_data(data: bytes) -> bytes:
    """Return data as standard output should get it. Its line breaks and tabs stay."""
    if not sys.stdout.isatty():
        return data
    lines = data.decode(errors="backslashreplace").replace("\r\n", "\n").split("\n")
    return "\n".join("\t".join(map(printable, line.split("\t"))) for line in lines).encode()


def shown_lines(lines: list[bytes]) -> bytes:
    """Return records as standard output should get them, each with a line break. On a terminal, each is one line."""
    if sys.stdout.isatty():
        lines = [printable(line.decode(errors="backslashreplace")).encode() for line in lines]
    return b"\n".join([*lines, b""])
