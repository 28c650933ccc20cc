import os
import pty
import re
import subprocess
import sys

import pytest

from highway.cli.console.output import progress
from tests.cli.data_directory import stopped
from tests.cli.fake_terminal import open_terminal


def test_a_progress_bar_is_shown_on_a_terminal(monkeypatch, capfd):
    terminal = open_terminal(monkeypatch)
    with progress("verified", 1000) as advance:
        advance(400)
        advance(600)
    assert "verified" in terminal.getvalue()
    assert capfd.readouterr().out == ""


def test_a_pipe_gets_no_progress(capfd):
    with progress("verified", 1000) as advance:
        advance(1000)
    assert capfd.readouterr() == ("", "")


@pytest.mark.slow
def test_no_progress_is_shown_between_records_on_a_terminal(tmp_path):
    stopped(tmp_path / "highway-data")
    terminal, side = pty.openpty()
    command = [sys.executable, "-m", "highway", "log", "dump", "telemetry", "--limit", "1"]
    subprocess.run(command, cwd=tmp_path, stdout=side, stderr=side, check=True)
    os.close(side)
    printed = os.read(terminal, 4096).decode()
    os.close(terminal)
    assert re.fullmatch(r"0 \S+ 1- highway/A0/telemetry telemetry 0\r\n", printed)
