"""The operator's answer to a loss, and the command that gives it."""

import shlex
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from highway.config.changes.plan import Change

type Rename = tuple[str, str]  # (old name, new name); a group has its full name

UNKNOWN_NAME = "NEW_NAME"  # stands for the new name if several fit
_KEYS_SHOWN = 10


class Answer(NamedTuple):
    """The flags of `highway reload`."""

    allows_trim: bool = False
    renames: Sequence[Rename] = ()


class Loss(NamedTuple):
    """Something that an edit deletes or skips, and the rename that may prevent it."""

    key: str
    text: str
    rename: Rename | None = None
    needs_trim: bool = True  # False if the rename keeps everything
    reader: str = ""  # the name of the bridge, sink or group whose backlog it is
    history_of: str = ""  # the log whose history would lose readings
    only_repeats: bool = False  # without the rename, nothing is skipped, but everything is written again
    is_of_cluster: bool = False  # whether it is about the topic entries that all nodes share

    def as_change(self) -> Change:
        return Change(self.key, self.text, needs_consent=True)


def likely_rename(old: str, candidates: Sequence[str]) -> Rename | None:
    """Return the rename to suggest for a removed name."""
    if not candidates:
        return None
    return old, candidates[0] if len(candidates) == 1 else UNKNOWN_NAME


def advice(losses: Sequence[Loss], others: Sequence[Loss], given: Sequence[Rename] = ()) -> str:
    """Return the command that completes an edit with `losses`, and the one that gives up what a rename would keep.

    `others` also wait for the operator. --allow-trim ends them too, so the commands have their renames, and the advice
    names those that lose something all the same.
    """
    named = [loss for loss in others if loss.rename and UNKNOWN_NAME not in loss.rename]
    kept = [loss for loss in named if not loss.needs_trim]
    also = some_keys([loss for loss in others if loss not in kept])
    ending = f", which also accepts the losses of {also}" if also else ""
    if any(loss.needs_trim for loss in losses):
        return f"to accept that, run {_command([*named, *losses], given, '--allow-trim')}{ending}"
    to_rename, to_give_up = _command([*kept, *losses], given), _command(named, given, "--allow-trim")
    if all(loss.only_repeats for loss in losses):
        return f"after a rename, run {to_rename} to continue; to start anew, run {to_give_up}{ending}"
    return f"after a rename, run {to_rename} to keep them; to give them up, run {to_give_up}{ending}"


def some_keys(losses: Iterable[Loss]) -> str:
    """Return the keys of the first losses, and the number of the others."""
    keys = list(dict.fromkeys(loss.key for loss in losses))
    more = f" and {len(keys) - _KEYS_SHOWN} more" if len(keys) > _KEYS_SHOWN else ""
    return ", ".join(keys[:_KEYS_SHOWN]) + more


def _command(losses: Iterable[Loss], given: Iterable[Rename], *flags: str) -> str:
    renames = dict(loss.rename for loss in losses if loss.rename) | dict(given)
    words = [word for old, new in sorted(renames.items()) for word in ("--rename", old, new)]
    return f"`{shlex.join(['highway', 'reload', *words, *flags])}`"
