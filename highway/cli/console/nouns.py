"""Command groups of the form `highway NOUN VERB`, such as `highway ban list`."""

import inspect
from collections.abc import Iterable
from typing import Any

import click

from highway.cli.console.usage_errors import SuggestingGroup

# The options that nearly all commands have, and whether each takes a value.
_COMMON_OPTIONS = {"-c": True, "--config": True, "--data-dir": True, "--json": False}


def command_first(args: list[str], parameters: Iterable[click.Parameter] = ()) -> list[str]:
    """Move the command name ahead of leading options: `-c FILE status` becomes `status -c FILE`.

    Only the common options and those in `parameters` are recognised.
    """
    options = (one for one in parameters if isinstance(one, click.Option))
    takes_value = _COMMON_OPTIONS | {name: not one.is_flag for one in options for name in one.opts}
    index = 0
    while index < len(args):
        word = args[index]
        if not word.startswith("-"):
            return [word, *args[:index], *args[index + 1 :]]
        name = word.partition("=")[0] if word.startswith("--") else word[:2]
        if name not in takes_value:
            break
        index += 2 if takes_value[name] and word == name else 1
    return args


class Noun(SuggestingGroup):
    """A command group that runs its listing subcommand if no subcommand is given."""

    def __init__(self, *args: Any, listing: str | None = "list", **options: Any) -> None:
        """`listing` is the default subcommand, or None if the group has no default."""
        super().__init__(*args, **options)
        self.listing = listing
        if listing is not None:
            self.help = f"{inspect.cleandoc(self.help or '')}\n\nWithout a command, this runs `{listing}`."
            self.subcommand_metavar = "[COMMAND] [ARGS]..."

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        args = command_first(args, () if self.listing is None else self.commands[self.listing].params)
        has_verb = bool(args) and (not args[0].startswith("-") or args[0] == "--help")
        # Don't insert the default during shell completion (`resilient_parsing`), which must offer all subcommands.
        if self.listing is not None and not has_verb and not ctx.resilient_parsing:
            args = [self.listing, *args]
        return super().parse_args(ctx, args)
