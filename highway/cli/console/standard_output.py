"""Makes sure that a command's output is written completely, or else the command fails."""

import io
import os
import sys

from highway.cli.console.exits import Exit
from highway.cli.console.terminal import say


def buffer_standard_output() -> None:
    """Put a buffer over a raw standard output, as with PYTHONUNBUFFERED. Each line is still flushed at once.

    A raw file may accept only a part of a write, for example on a full disk. Python's text layer ignores that count,
    whereas a buffered writer writes the rest or raises OSError.
    """
    text = sys.stdout
    raw = getattr(text, "buffer", None)
    if isinstance(raw, io.RawIOBase):
        sys.stdout = io.TextIOWrapper(io.BufferedWriter(raw), text.encoding, text.errors, line_buffering=True)


def finish_standard_output(exit_code: int) -> int:
    """Flush what a command has left in the buffer. Return its exit code, which is never 0 if that fails."""
    try:
        sys.stdout.flush()
    except OSError as error:
        discard_standard_output()
        if exit_code == Exit.SUCCESS:  # a command that has failed has already said why
            say(f"highway: {error}", err=True)
            return Exit.FAILURE
    return exit_code


def discard_standard_output() -> None:
    """Drop all further output after a failed write. The interpreter would retry the write, and exit with code 120."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
