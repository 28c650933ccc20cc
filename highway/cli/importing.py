"""`highway import`: move in from another broker."""

import shlex
from pathlib import Path

import click

from highway.cli.nouns import Noun
from highway.cli.output import json_option, print_object, remark
from highway.log_lines import counted

_folder = click.Path(path_type=Path, file_okay=False)


@click.group("import", cls=Noun, listing=None)
def importing() -> None:
    """Import the configuration and data of another broker."""


@importing.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--to", "target", metavar="DIR", type=_folder, required=True, help="A new or empty directory.")
@click.option("--root", metavar="DIR", type=_folder, help="Base directory for absolute paths in FILE.  [default: /]")
@json_option
def mosquitto(file: Path, target: Path, root: Path | None) -> None:
    """Create a configuration and a data directory from FILE, a mosquitto.conf, and the files that it refers to.

    Listeners, TLS, passwords, access rules, dynamic security, limits and bridges become DIR/highway.yaml. The retained
    messages, sessions, subscriptions and queued messages of mosquitto.db or mosquitto.sqlite3 go to DIR/highway-data.
    Stop mosquitto first; its files are only read. The command lists each mosquitto setting or default that has no
    equivalent.

    After an error, nothing is written. Exit code 2 when a line is invalid or Highway would grant more access than
    mosquitto, 5 when the database is damaged, 6 when DIR isn't empty.
    """
    from highway.importing.lines import Report  # noqa: PLC0415  --help shouldn't load the broker
    from highway.importing.mosquitto import CONFIG_FILE, import_mosquitto  # noqa: PLC0415

    report = Report()
    try:
        imported = import_mosquitto(file, target, report, root)
    finally:
        notes = list(dict.fromkeys(report.notes))
        for note in notes:
            remark(note)
    nouns = ("retained message", "session", "subscription", "queued message")
    config = str(target / CONFIG_FILE)
    lines = [
        f"imported {', '.join(map(counted, imported, nouns))}",
        f"start with: highway serve -c {shlex.quote(config)}",
    ]
    print_object({"config": config, **imported._asdict(), "notes": notes}, lines)
