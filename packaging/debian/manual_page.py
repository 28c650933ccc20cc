"""Print the manual page highway(1), which has the help of every command."""

import inspect
import sys
from collections.abc import Iterator

import click

from highway import __version__
from highway.cli.console.help_texts import EXIT_CODES, SECTIONS
from highway.cli.installation.config_search import RULE
from highway.cli.main import highway

FILES = {
    "/etc/highway/highway.yaml": "The configuration of the installed broker.",
    "/var/lib/highway": "Its data directory.",
    "/var/lib/highway-backups": "Its daily backups.",
    "/usr/share/highway/gateway.yaml": "A configuration for a field gateway.",
    "/usr/share/doc/highway/README.md": "The start of the manual.",
}
# Otherwise, roff would print these as typographic characters, and an example could not be pasted into a shell.
ESCAPES = str.maketrans({"\\": r"\e", "-": r"\-", "'": r"\(aq", "`": r"\(ga", '"': r"\(dq", "^": r"\(ha", "~": r"\(ti"})


def escaped(line: str) -> str:
    """Return a line as text for roff. The empty character at its start keeps a dot from beginning a request."""
    return r"\&" + line.translate(ESCAPES)


def paragraphs(text: str) -> Iterator[str]:
    """Yield the lines for a help text. As in click, a paragraph that begins with a backspace keeps its lines."""
    for paragraph in filter(str.strip, text.split("\n\n")):
        first, *rest = lines = paragraph.strip("\n").splitlines()
        yield ".PP"
        if first.strip() == "\b":
            yield from (".nf", *map(escaped, rest), ".fi")
        else:
            yield escaped(" ".join(map(str.strip, lines)))


def definition(term: str, text: str) -> list[str]:
    """Return the lines for a term in bold with an indented explanation."""
    return [".TP", rf"\fB{escaped(term)}\fR", escaped(" ".join(text.split()))]


def describe(name: str, parent: click.Context) -> Iterator[str]:
    """Yield the lines for a command of a group, and for all commands below it."""
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    assert command is not None
    context = click.Context(command, parent, name)
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    yield f'.SS "{escaped(usage)}"'
    yield from paragraphs(inspect.cleandoc(command.help or ""))
    if isinstance(command, click.Group):
        for below in command.list_commands(context):
            yield from describe(below, context)
        return
    for parameter in command.params:
        if isinstance(parameter, click.Option) and (record := parameter.get_help_record(context)):
            yield from definition(*record)
    yield from paragraphs((command.epilog or "").replace(EXIT_CODES, ""))


def page() -> Iterator[str]:
    """Yield all lines of the page."""
    context = click.Context(highway, info_name="highway", **highway.context_settings)
    yield from (f'.TH HIGHWAY 1 "" "Highway {__version__}"', ".nh", ".ad l")
    yield from (".SH NAME", rf"highway \- {highway.help}")
    yield from (".SH SYNOPSIS", ".B highway", escaped(" ".join(highway.collect_usage_pieces(context))))
    yield from (".SH DESCRIPTION", escaped(RULE))
    for option in highway.get_params(context):
        yield from definition(*option.get_help_record(context))
    for heading, summaries in SECTIONS.items():
        yield f'.SH "{heading.upper()}"'
        for name in summaries:
            yield from describe(name, context)
    yield from ('.SH "EXIT STATUS"', escaped(EXIT_CODES), ".SH FILES")
    for path, text in FILES.items():
        yield from definition(path, text)


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in page())
