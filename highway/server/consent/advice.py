"""The operator's answer to a loss, and the command that gives it."""

import shlex
from collections.abc import Iterable, Sequence
from typing import NamedTuple, TypeAlias

from highway.config.changes.plan import Change

Rename: TypeAlias = tuple[str, str]  # (old name, new name); a group has its full name

UNKNOWN_NAME = "NEW_NAME"  # stands for the new name if several fit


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

    def as_change(self) -> Change:
        return Change(self.key, self.text, needs_consent=True)


def likely_rename(old: str, candidates: Sequence[str]) -> Rename | None:
    """Return the rename to suggest for a removed name."""
    if not candidates:
        return None
    return old, candidates[0] if len(candidates) == 1 else UNKNOWN_NAME


def advice(losses: Sequence[Loss], others: Sequence[Loss], given: Iterable[Rename] = ()) -> str:
    """Return the command that completes an edit with `losses`, and the one that gives up what a rename would keep.

    `others` also wait for the operator. The advice names them wherever --allow-trim would end them too.
    """
    renames = dict(loss.rename for loss in losses if loss.rename) | dict(given)
    if not any(loss.needs_trim for loss in losses):
        to_give_up = _with_trim(dict(given), others)
        return f"after a rename, run {_command(renames)} to keep them; to give them up, run {to_give_up}"
    return f"to accept that, run {_with_trim(renames, others)}"


def _with_trim(renames: dict[str, str], others: Sequence[Loss]) -> str:
    renamed = [loss for loss in others if loss.rename and UNKNOWN_NAME not in loss.rename]
    command = _command(dict(loss.rename for loss in renamed if loss.rename) | renames, "--allow-trim")
    also = dict.fromkeys(loss.key for loss in others if loss.needs_trim or loss not in renamed)
    return f"{command}, which also accepts the losses of {', '.join(also)}" if also else command


def _command(renames: dict[str, str], *flags: str) -> str:
    words = [word for old, new in renames.items() for word in ("--rename", old, new)]
    return f"`{shlex.join(['highway', 'reload', *words, *flags])}`"
