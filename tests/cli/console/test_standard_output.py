"""A command's output is complete, or the command fails."""

import errno
import io
import os
import resource
import subprocess
import sys

import pytest

from highway.cli.console.exits import Exit
from highway.cli.console.standard_output import buffer_standard_output, finish_standard_output
from tests.harness.broker_process import PROGRAM, ROOT
from tests.harness.timing import PATIENCE_S


@pytest.mark.slow
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_output_that_is_cut_off_fails_the_command_with_one_message(data, tmp_path, unbuffered):
    with (tmp_path / "out").open("wb") as out:
        ran = subprocess.run(
            [*PROGRAM, "export", "csv", "telemetry", "--until", "10", "--data-dir", data],
            cwd=ROOT,
            env=os.environ | {"PYTHONUNBUFFERED": unbuffered, "PYTHONDONTWRITEBYTECODE": "1"},
            stdout=out,
            stderr=subprocess.PIPE,
            text=True,
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (200, 200)),
            timeout=PATIENCE_S,
            check=False,
        )
    assert (ran.returncode, ran.stderr) == (Exit.FAILURE, f"highway: [Errno {errno.EFBIG}] File too large\n")


def test_each_line_is_written_completely_and_at_once(monkeypatch, tmp_path):
    class ThreeBytesAtATime(io.FileIO):
        def write(self, data):
            return super().write(data[:3])

    with ThreeBytesAtATime(tmp_path / "out", "w") as raw, monkeypatch.context() as patch:
        unbuffered = io.TextIOWrapper(raw, "utf-8", write_through=True)
        patch.setattr(sys, "stdout", unbuffered)
        buffer_standard_output()
        sys.stdout.write("a whole line\n")
        assert (tmp_path / "out").read_text() == "a whole line\n"
        sys.stdout.close()


@pytest.mark.parametrize(("code", "expected"), [(Exit.SUCCESS, Exit.FAILURE), (Exit.DAMAGED, Exit.DAMAGED)])
def test_a_failed_last_flush_is_never_a_success(capsys, monkeypatch, code, expected):
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as broken, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", broken)
        broken.write("the rest")
        assert finish_standard_output(code) == expected
    assert bool(capsys.readouterr().err) == (code == Exit.SUCCESS)
