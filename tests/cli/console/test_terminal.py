"""The text of users can't act on the operator's terminal, and reaches a pipe unchanged."""

import io
import sys

import pytest

from highway.cli.console.output import progress
from highway.cli.main import run
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway

TOPIC = "plant/\u202epress"
PAYLOAD = "1\x1b[2J\x9b2J\rx\n7 forged".encode()
CLIENT = "id\u202e"


class Terminal(io.TextIOWrapper):
    def isatty(self):
        return True


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with BrokerProcess(
        tmp_path_factory.mktemp("terminal"), topics=[{"topic": "plant/#", "log": "plant", "durability": "SAFE"}]
    ) as broker:
        with broker.client(CLIENT, clean=False) as device:
            device.publish(TOPIC, PAYLOAD, retain=True)
            device.subscribe((TOPIC, 0))
        yield broker


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "lines"),
    [
        (["log", "dump", "plant"], 1),
        (["log", "dump", "plant", "--json"], 1),
        (["tail", "plant", "-C", "1"], 1),
        (["export", "jsonl", "plant"], 1),
        (["export", "csv", "plant"], 3),
        (["query", "select topic, payload from readings", "--format", "csv"], 3),
        (["retained", "list", "plant/#"], 2),
        (["sessions", "show", CLIENT], None),
        (["sub", "-t", "plant/#", "-v", "-C", "1"], 1),
        (["fetch", TOPIC, "0"], 2),
    ],
)
def test_a_terminal_gets_only_text(broker, monkeypatch, words, lines):
    if words[0] == "query":
        pytest.importorskip("duckdb")
    where = ["-p", str(broker.port)] if words[0] in ("sub", "fetch") else ["--data-dir", str(broker.data)]
    terminal = Terminal(io.BytesIO(), "utf-8", write_through=True)
    monkeypatch.setattr(sys, "stdout", terminal)
    assert run([*words, *where]) == 0
    shown = terminal.buffer.getvalue().decode()
    assert "\\u202e" in shown or "\\x1b[2J" in shown
    assert shown.replace("\n", "").isprintable()
    assert lines in (None, len(shown.splitlines()))


def test_the_name_of_a_log_is_escaped_in_a_progress_bar(monkeypatch):
    terminal = Terminal(io.BytesIO(), "utf-8", write_through=True)
    monkeypatch.setattr(sys, "stderr", terminal)
    with progress(f"exporting each/{TOPIC}", 1):
        pass
    assert "exporting each/plant/\\u202epress" in terminal.buffer.getvalue().decode()


@pytest.mark.slow
def test_a_pipe_gets_the_exact_bytes(broker):
    assert highway("fetch", TOPIC, "0", "-p", broker.port).out == PAYLOAD
    assert highway("sub", "-t", "plant/#", "-C", "1", "-p", broker.port).out == PAYLOAD + b"\n"
    assert highway("log", "dump", "plant", "--data-dir", broker.data).out.endswith(
        TOPIC.encode() + b" " + PAYLOAD + b"\n"
    )


@pytest.mark.parametrize("words", [["config", "check", "a\x1b[2J"], ["status", "--data-dir", "a\x1b[2J"]])
def test_errors_are_escaped(words):
    assert "a\\x1b[2J" in highway(*words).err
