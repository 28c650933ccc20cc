"""All commands and subcommands of `highway`."""

import click

from highway.cli import main


def commands(group, path=("highway",)):
    """Yield (words, command) for every command below `group`."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        yield (*path, name), command
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))


COMMANDS = dict(commands(main.highway))
LEAVES = [words for words, command in COMMANDS.items() if not isinstance(command, click.Group)]
