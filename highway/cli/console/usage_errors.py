"""Add "did you mean" advice to click's errors about commands, options and arguments, and refuse repeated options."""

import copy
import shlex
from collections.abc import Sequence

import click

from highway.cli.console.help_texts import commands_with_verb, examples_of
from highway.foundations.typos import character_mistake, nearest

_LIKENESS = 0.72  # minimum spelling similarity for a suggestion; any lower, and `--topic` would suggest `--open`
_MAX_EXAMPLES = 4
_LOST_WORD = "If you typed a bare #, the shell took it for a comment; write '#' in quotes."
_NOT_AN_ARGUMENT = "A password is never an argument: the command reads it from the terminal or standard input."
_EDITING_VERBS = ("add", "create", "new", "set", "edit", "rm", "remove", "delete")
_CONFIGURED_NOUNS = ("acl", "alarms", "bridge", "config", "retention", "sink")
# Advice for commands known from other programs, where suggesting the most similar Highway command would mislead.
_FOREIGN_COMMANDS = {
    "logs": "`highway tail` follows messages, and `highway log` lists the logs that store them. The broker's own lines "
    "go to standard error; for the service, see `journalctl -u highway -f`.",
    "restart": "`highway reload` applies a changed configuration; `systemctl restart highway` restarts the service.",
    "stop": "Stop `highway serve` with Ctrl-C or SIGTERM, and the service with `systemctl stop highway`.",
    "unban": "Did you mean 'highway ban rm'?",
}


class SuggestingGroup(click.Group):
    """A command group whose "No such command" error suggests a similar command, or lists the available ones."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        word, known = args[0], self.list_commands(ctx)
        if word in known or word.startswith("-") or ctx.resilient_parsing:
            name, command, rest = super().resolve_command(ctx, args)
            if command is not None and not isinstance(command, click.Group) and not ctx.resilient_parsing:
                _refuse_repeated_options(click.Context(command, ctx, name, resilient_parsing=True), rest)
            return name, command, rest
        raise click.UsageError(f"No such command {word!r}. {_command_advice(args, known, ctx)}", ctx)


class PasswordCommand(click.Command):
    """A command that refuses extra arguments without printing them, because one of them may be a password."""

    allow_extra_args = True

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        extra = super().parse_args(ctx, args)
        if extra and not ctx.resilient_parsing:
            raise click.UsageError(f"Too many arguments. {_NOT_AN_ARGUMENT}{_examples(ctx)}", ctx)
        return extra


def _refuse_repeated_options(context: click.Context, words: list[str]) -> None:
    """Raise UsageError if an option that takes one value has several. click would use the last one without a word."""
    probes = [copy.copy(one) for one in context.command.params if isinstance(one, click.Option)]
    single = [one for one in probes if not (one.multiple or one.count)]
    for one in single:
        one.multiple = True
    values, _, _ = click.Command(None, params=[*probes]).make_parser(context).parse_args(list(words))
    for one in single:
        if len(set(values.get(one.name or "", ()))) > 1:
            text = f"Option {one.get_error_hint(context)} is given more than once, but takes only one value."
            raise click.UsageError(text, context)


def _command_advice(words: list[str], known: list[str], context: click.Context) -> str:
    word = words[0]
    if f"--{word}" in _long_options(context):
        return f"Did you mean '--{word}'?"
    if context.parent is None and word in _FOREIGN_COMMANDS:
        return _FOREIGN_COMMANDS[word]
    choices = f"The commands are: {', '.join(known)}."
    if _shows_by_name(context):
        choices = f"To show {word!r}, run: {context.command_path} show {shlex.quote(word)}\n{choices}"
    if meant := nearest(word, known, likeness=_LIKENESS):
        return f"Did you mean {meant!r}?" + ("" if context.parent is None else f" {choices}")
    if word in _EDITING_VERBS and context.command.name in _CONFIGURED_NOUNS:
        return f"To change settings, edit the configuration file and run `highway reload`. {choices}"
    # Look for the verb in other groups: `highway history erase` should suggest `highway log erase`.
    elsewhere = next(filter(None, (commands_with_verb(one) for one in words if one.isalpha())), None)
    if elsewhere and (context.parent is None or elsewhere == [f"highway {word}"]):
        return f"Did you mean {' or '.join(map(repr, elsewhere))}?"
    examples = "" if context.parent is None else _examples(context)
    return choices + examples


def _shows_by_name(context: click.Context) -> bool:
    """Return whether a group has the command `show NAME`, whose verb is easy to leave out."""
    show = context.command.commands.get("show") if isinstance(context.command, click.Group) else None
    return show is not None and any(isinstance(one, click.Argument) and one.required for one in show.params)


def with_advice(error: click.ClickException, words: Sequence[str]) -> click.ClickException:
    """Add advice to one of click's own errors for the command line `words`. Other errors are returned unchanged."""
    if isinstance(error, click.BadOptionUsage) and error.option_name in ("-t", "--topic", "--forget"):
        return click.UsageError(f"{error.message} {_LOST_WORD}", error.ctx)
    context = error.ctx if isinstance(error, click.UsageError) else None
    if context is None:
        return error
    if isinstance(error, click.NoSuchOption):
        advice = _wrong_dashes(words, context) or _option_advice(error.option_name, context)
        return click.UsageError(f"No such option {error.option_name!r}. {advice}", context)
    if advice := _config_file_advice(error.message, words):
        return click.UsageError(f"{error.message}. {advice}", context)
    if not isinstance(error, click.BadParameter) or error.param is None:
        return error
    text = error.format_message()
    is_missing, is_argument = isinstance(error, click.MissingParameter), isinstance(error.param, click.Argument)
    if is_missing and is_argument and error.param.human_readable_name.endswith(("FILTER", "|TOPIC")):
        text += f" {_LOST_WORD}"
    if is_missing or is_argument:
        advice = _wrong_dashes(words, context)
        return click.UsageError(f"{text} {advice}" if advice else text + _examples(context), context)
    return error


def wrong_arguments(text: str) -> click.UsageError:
    """Return an error with examples, for a command that checks the number of its arguments by itself."""
    context = click.get_current_context()
    return click.UsageError(text + _examples(context), context)


def _config_file_advice(message: str, words: Sequence[str]) -> str:
    """Return advice if click has found an extra argument that looks like a configuration file, or ""."""
    if not message.startswith("Got unexpected extra argument"):
        return ""
    extra = (word for word in words if word.lower().endswith((".yaml", ".yml")) and word in message)
    return next((f"To use this configuration file, write: -c {shlex.quote(word)}" for word in extra), "")


def _long_options(context: click.Context) -> list[str]:
    options = (one for one in context.command.get_params(context) if isinstance(one, click.Option) and not one.hidden)
    return [name for option in options for name in option.opts if name.startswith("--")]


def _wrong_dashes(words: Sequence[str], context: click.Context) -> str:
    """Return advice for a mistyped character, such as one hyphen or a typographic dash in place of `--`, or ""."""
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


def _examples(context: click.Context) -> str:
    return "\n  ".join(["\n\nExamples:", *examples_of(context.command_path)[:_MAX_EXAMPLES]])
