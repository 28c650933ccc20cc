"""`highway sink`: show the sinks of the running broker, pause them, and move their positions."""

import copy

import click

from highway.cli.bridge import bridge
from highway.cli.nouns import Noun


@click.group(cls=Noun)
def sink() -> None:
    """Show, pause and resume the sinks, which write to databases and files.

    Exit code 1 when no broker runs on the data directory, 3 when the sink doesn't exist.
    """


# Sinks are operated like bridges. The copies get their own help.
for _verb in ("list", "show", "retry", "seek", "pause", "resume"):
    sink.add_command(copy.copy(bridge.commands[_verb]))
sink.commands["list"].help = "List every sink: state, lag, rate, and the time until it has caught up."
for _command in sink.commands.values():
    _command.help = (_command.help or "").replace("bridge or sink", "sink").replace("highway bridge", "highway sink")
