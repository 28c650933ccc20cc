"""Run commands of `highway` in the process of the tests, which saves the start of Python."""

import contextlib
import io
import sys
import tempfile
from typing import NamedTuple
from unittest import mock

from highway.cli import main

__all__ = ["CommandResult", "highway", "output_of", "run_at"]


class CommandResult(NamedTuple):
    """The result of a command."""

    code: int
    out: bytes
    err: str


def highway(*words: object, stdin: bytes = b"") -> CommandResult:
    """Run a command and return its exit code and output."""
    with (
        tempfile.TemporaryFile("w+") as source,
        contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO(), "utf-8")) as out,
        contextlib.redirect_stderr(io.StringIO()) as err,
        mock.patch.object(sys, "stdin", source),
    ):
        source.buffer.write(stdin)
        source.seek(0)
        code = main.run([str(word) for word in words])
        out.flush()
    return CommandResult(code, out.buffer.getvalue(), err.getvalue())


def output_of(*words: object) -> bytes:
    """Run a command that must succeed, and return its output."""
    ran = highway(*words)
    assert ran.code == 0, ran.err
    return ran.out


def run_at(broker, *words: object) -> CommandResult:
    """Run a command on the data directory of a broker."""
    return highway(*words, "--data-dir", broker.data)
