from typing import NamedTuple

import pytest

from highway.cli.main import run
from highway.storage.checking import verification
from tests.cli.data_directory import stopped


class CommandResult(NamedTuple):
    """The result of a command."""

    code: int
    out: str
    err: str


@pytest.fixture
def highway(capfd, monkeypatch, tmp_path):
    """Return a function that runs a command in this process, with an empty working directory and environment."""
    monkeypatch.chdir(tmp_path)

    def call(*words):
        code = run([str(word) for word in words])
        captured = capfd.readouterr()
        return CommandResult(code, captured.out, captured.err)

    return call


@pytest.fixture
def admin(broker, highway):
    """Run a command on the broker's data directory."""
    return lambda *words: highway(*words, "--data-dir", broker.data)


@pytest.fixture
def data(tmp_path):
    return stopped(tmp_path / "highway-data")


@pytest.fixture
def short_verification_pause(monkeypatch):
    monkeypatch.setattr(verification, "_PAUSE_S", 0.01)
