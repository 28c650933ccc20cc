"""Escape untrusted text for terminals, so that a topic or payload can't clear the screen or forge a line.

Status and error messages are always escaped. Data, such as payloads and CSV, is escaped only on a terminal, so that
pipes and files get its exact bytes.
"""

import sys

import click

from highway.foundations.log_lines import printable


def say(line: str, *, err: bool = False) -> None:
    """Print one line with control characters escaped, to standard error if `err` is set."""
    click.echo(printable(line), err=err)  # noqa: TID251  the only permitted call of click.echo


def say_lines(text: str, *, err: bool = False) -> None:
    """Print multi-line text, escaping control characters but keeping the line breaks."""
    for line in text.split("\n"):
        say(line, err=err)


def print_data(data: bytes | str, *, end: bytes = b"\n") -> None:
    """Write data to standard output and flush it. Control characters are escaped only on a terminal."""
    sys.stdout.flush()
    sys.stdout.buffer.write(shown_data(data.encode() if isinstance(data, str) else data) + end)
    sys.stdout.buffer.flush()


def shown_data(data: bytes) -> bytes:
    """Escape control characters other than line breaks and tabs, but only if standard output is a terminal."""
    if not sys.stdout.isatty():
        return data
    lines = data.decode(errors="backslashreplace").replace("\r\n", "\n").split("\n")
    return "\n".join("\t".join(map(printable, line.split("\t"))) for line in lines).encode()


def shown_lines(lines: list[bytes]) -> bytes:
    """End each record with a newline. On a terminal, escape control characters so that each stays on one line."""
    if sys.stdout.isatty():
        lines = [printable(line.decode(errors="backslashreplace")).encode() for line in lines]
    return b"\n".join([*lines, b""])
