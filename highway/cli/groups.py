"""A noun with the verbs below it, such as `highway ban`."""

from typing import Any

import click


class Noun(click.Group):
    """A group of commands. Without a verb, it runs the one that lists."""

    def __init__(self, *args: Any, listing: str | None = "list", **options: Any) -> None:
        """`listing` is the verb that lists; None if the noun has nothing to list."""
        super().__init__(*args, **options)
        self.listing = listing
        if listing is not None:
            self.help = f"{self.help}\n\nWithout a command, this runs `{listing}`."
            self.subcommand_metavar = "[COMMAND] [ARGS]..."

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        has_verb = bool(args) and (not args[0].startswith("-") or args[0] == "--help")
        if self.listing is not None and not has_verb and not ctx.resilient_parsing:  # completion offers the verbs
            args = [self.listing, *args]
        return super().parse_args(ctx, args)
