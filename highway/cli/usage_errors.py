"""Add to click's errors about commands, options and arguments what was probably meant."""

import re
from collections.abc import Sequence

import click

from highway.cli.help_texts import commands_with_verb, examples_of
from highway.cli.positions import POSITION, TIME
from highway.typos import character_mistake, nearest

_LIKENESS = 0.72  # of short words; with less, `--topic` would suggest `--open`
_EXTRA_ARGUMENT = "Got unexpected extra argument"  # click has no class for this error
_MAX_EXAMPLES = 4
_MAX_BARE_WORDS = 3
_SWITCH_VALUES = ("true", "false", "yes", "no", "on", "off", "1", "0")
_NO_NUMBER = re.compile(r"is not a valid (integer|float)( range)?")
_LOST_WORD = "If you typed a bare #, the shell took it for a comment; write '#' in quotes."
_PASSWORD_COMMANDS = ("highway users add", "highway users passwd", "highway users set")
_NOT_AN_ARGUMENT = "A password is never an argument: the command reads it from the terminal or standard input."
_EDITING_VERBS = ("add", "create", "new", "set", "edit", "rm", "remove", "delete")
_CONFIGURED_NOUNS = ("acl", "alarms", "bridge", "config", "retention", "sink")
# Commands of other programs, for which the most similar of ours does something else.
_FOREIGN_COMMANDS = {
    "logs": "`highway tail` follows messages, and `highway log` lists the logs that store them. The broker's own lines "
    "go to standard error; for the service, see `journalctl -u highway -f`.",
    "restart": "`highway reload` applies a changed configuration; `systemctl restart highway` restarts the service.",
    "stop": "Stop `highway serve` with Ctrl-C or SIGTERM, and the service with `systemctl stop highway`.",
    "unban": "Did you mean 'highway ban rm'?",
}


class SuggestingGroup(click.Group):
    """A group that answers an unknown command with the nearest one, or else with all of its commands."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        word, known = args[0], self.list_commands(ctx)
        if word in known or word.startswith("-") or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        raise click.UsageError(f"No such command {word!r}. {_command_advice(args, known, ctx)}", ctx)


def _command_advice(words: list[str], known: list[str], context: click.Context) -> str:
    word = words[0]
    if f"--{word}" in _long_options(context):
        return f"Did you mean '--{word}'?"
    if context.parent is None and word in _FOREIGN_COMMANDS:
        return _FOREIGN_COMMANDS[word]
    choices = f"The commands are: {', '.join(known)}."
    if meant := nearest(word, known, likeness=_LIKENESS):
        return f"Did you mean {meant!r}?" + ("" if context.parent is None else f" {choices}")
    if word in _EDITING_VERBS and context.command.name in _CONFIGURED_NOUNS:
        return f"To change settings, edit the configuration file and run `highway reload`. {choices}"
    # In `history erase`, only the noun is wrong.
    elsewhere = next(filter(None, (commands_with_verb(one) for one in words if one.isalpha())), None)
    if elsewhere and (context.parent is None or elsewhere == [f"highway {word}"]):
        return f"Did you mean {' or '.join(map(repr, elsewhere))}?"
    examples = "" if context.parent is None else _examples(context)
    return choices + examples


def with_advice(error: click.ClickException, words: Sequence[str]) -> click.ClickException:
    """Return the error to show for the command line `words`. Errors that a command has worded itself stay."""
    if isinstance(error, click.BadOptionUsage) and "requires an argument" in error.message:
        is_topic = error.option_name in ("-t", "--topic", "--forget")
        return click.UsageError(f"{error.message} {_LOST_WORD if is_topic else '--help describes it.'}", error.ctx)
    context = error.ctx if isinstance(error, click.UsageError) else None
    if context is None:
        return error
    if isinstance(error, click.NoSuchOption):
        advice = _wrong_dashes(words, context) or _option_advice(error.option_name, context)
        return click.UsageError(f"No such option {error.option_name!r}. {advice}", context)
    text = error.format_message()
    if text.startswith(_EXTRA_ARGUMENT) and context.command_path in _PASSWORD_COMMANDS:
        # Without click's text, which repeats the password.
        return click.UsageError(f"Too many arguments. {_NOT_AN_ARGUMENT}{_examples(context)}", context)
    if text.startswith(_EXTRA_ARGUMENT):
        extra = text.partition("(")[2].removesuffix(")")
        advice = _wrong_dashes(words, context) or _meant_for_option(extra, words, context)
        advice = advice or _argument_advice(words, context)
        return click.UsageError(f"{text}. {advice}", context)
    if found := _NO_NUMBER.search(text):
        kind = "whole number" if found[1] == "integer" else "number"
        return click.UsageError(
            text.replace(found[0], f"is not a {kind}; write only digits") + _examples(context), context
        )
    is_missing = isinstance(error, click.MissingParameter)
    if is_missing and text.endswith(("FILTER'.", "|TOPIC'.")):
        text += f" {_LOST_WORD}"
    if is_missing or (isinstance(error, click.BadParameter) and isinstance(error.param, click.Argument)):
        advice = _wrong_dashes(words, context)
        return click.UsageError(f"{text} {advice}" if advice else text + _examples(context), context)
    return error


def _long_options(context: click.Context) -> list[str]:
    options = (one for one in context.command.get_params(context) if isinstance(one, click.Option) and not one.hidden)
    return [name for option in options for name in option.opts if name.startswith("--")]


def _wrong_dashes(words: Sequence[str], context: click.Context) -> str:
    """Explain a long option with one hyphen, or with the dash that a word processor makes of two."""
    known = _long_options(context)
    for word in words:
        typed = word.partition("=")[0]
        name = typed.lstrip("-\u2013\u2014\u2212")
        if f"--{name}" in known and typed not in (name, f"--{name}"):
            return f"Write '--{name}' with two hyphens, instead of {typed!r}."
    return next((f"In an argument, {found}." for found in map(character_mistake, words) if found), "")


def _option_advice(typed: str, context: click.Context) -> str:
    known = _long_options(context)
    if meant := nearest(typed, known, likeness=_LIKENESS):
        return f"Did you mean {meant!r}?"
    if typed == "--dry-run" and "--apply" in known:
        return "Without '--apply', this command changes nothing."
    if context.parent is None:
        return f"Before the command, there are only {' and '.join(known)}; put its options after it."
    if isinstance(context.command, click.Group):
        return f"Name a command first: {', '.join(context.command.list_commands(context))}.{_examples(context)}"
    summary = context.command.short_help
    return f"The options are: {', '.join(known)}.\n\n{context.command_path}: {summary}{_examples(context)}"


def _meant_for_option(extra: str, words: Sequence[str], context: click.Context) -> str:
    """Explain extra arguments that were probably meant as an option, or as its value; or return ""."""
    options = {name: one for one in context.command.params if isinstance(one, click.Option) for name in one.opts}
    if f"--{extra}" in _long_options(context):
        return f"Did you mean '--{extra}'?"
    if (
        "--output" in options
        and {"-o", "--output"}.isdisjoint(words)
        and extra.endswith((".csv", ".jsonl", ".parquet"))
    ):
        return "Name the output file with -o FILE."
    first = extra.partition(" ")[0]
    for index, word in enumerate(words):
        option = options.get(word)
        if option and option.is_flag and first in words[index + 1 : index + 2] and first.lower() in _SWITCH_VALUES:
            return f"{word!r} takes no value: write it alone, or leave it out."
        if option and option.type in (POSITION, TIME) and first in words[index + 2 : index + 3]:
            return f"Write the value of {word!r} as one word, such as 2h or 2026-12-25T18:00:00Z."
        if option and option.multiple and first in words[index + 2 : index + 3]:
            return f"Repeat {word!r} for each value; a value with spaces or * needs quotes."
    return ""


def _argument_advice(words: Sequence[str], context: click.Context) -> str:
    verbs, known = context.command_path.split(), _long_options(context)
    bare = [word for word in words if not word.startswith("-") and word not in verbs]
    # Among many words, as in SQL without quotes, `from` is no option.
    if len(bare) <= _MAX_BARE_WORDS and (meant := [word for word in bare if f"--{word}" in known]):
        return f"Did you mean '--{meant[0]}'?"
    if any(word.endswith((".yaml", ".yml")) for word in bare) and {"-c", "--config"}.isdisjoint(words):
        return f"Name a configuration with -c FILE.{_examples(context)}"
    names = [one.make_metavar(context) for one in context.command.params if isinstance(one, click.Argument)]
    takes = f"only {' '.join(names)} and options" if names else "only options"
    return f"This command takes {takes}; a value with spaces or * needs quotes.{_examples(context)}"


def _examples(context: click.Context) -> str:
    return "\n  ".join(["\n\nExamples:", *examples_of(context.command_path)[:_MAX_EXAMPLES]])
