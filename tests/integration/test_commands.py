"""`highway pub`, `sub`, `fetch` and `log inspect` with a running broker."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable

import pytest

from highway.cli.clients.mqtt_client import CommandClient
from highway.cli.console.exits import Exit
from tests.harness import commands
from tests.harness.broker_process import ROOT, BrokerProcess, wait_until
from tests.harness.timing import PATIENCE_S
from tests.integration.conftest import TOPICS

ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT)}


def with_port(broker, words):
    return [sys.executable, "-m", "highway", words[0], "-p", str(broker.port), *words[1:]]


def highway(broker, *words, stdin=b""):
    """Run a command for `broker` and return its result."""
    return commands.highway(words[0], "-p", broker.port, *words[1:], stdin=stdin)


@pytest.fixture
def subscriber(broker, tmp_path):
    """Start `highway sub` in the background; return the process and a function that reads its output."""
    running = []

    def start(*words) -> tuple[subprocess.Popen, Callable[[], bytes]]:
        path = tmp_path / f"out{len(running)}"
        with path.open("wb") as file:
            process = subprocess.Popen(
                with_port(broker, ["sub", *words]),
                stdout=file,
                stderr=file,
                env=ENVIRONMENT,
                # A test run in the background of a shell ignores SIGINT, and its child processes would inherit that.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509  no threads here
            )
        running.append(process)
        return process, path.read_bytes

    yield start
    for process in running:
        process.kill()
        process.wait()


@pytest.fixture
def _patient_login(monkeypatch):
    """Keep a short `sub -W` from ending the wait for CONNACK and SUBACK. It still ends the wait for messages."""
    monkeypatch.setattr(
        "highway.cli.commands.sub.CommandClient",
        lambda where, **options: CommandClient(where, **options | {"timeout_s": PATIENCE_S}),
    )


def test_a_message_is_published_stored_and_fetched_unchanged(broker, tmp_path):
    payload = bytes(range(256)) * 40
    (tmp_path / "payload").write_bytes(payload)
    topic = "safe/bytes"
    assert highway(broker, "pub", "-t", topic, "-f", tmp_path / "payload", "-q", "2") == (0, b"", "")
    found = json.loads(highway(broker, "sub", "-t", topic, "--from", "-1", "-C", "1", "--json").out)
    assert "payload" not in found
    assert found["topic"] == topic
    bounds = json.loads(highway(broker, "sub", "-t", f"$range/{topic}", "-C", "1").out)
    offset = bounds["high_watermark"] - 1
    assert highway(broker, "fetch", topic, str(offset)) == (0, payload, "")
    assert highway(broker, "pub", "-t", topic, "-f", "-", stdin=payload) == (0, b"", "")
    assert highway(broker, "fetch", topic, str(offset + 1)) == (0, payload, "")


def test_a_message_argument_may_have_any_bytes(broker):
    assert highway(broker, "pub", "-t", "bytes/x", "-m", os.fsdecode(b"\xff\xfe")) == (0, b"", "")
    assert highway(broker, "sub", "-t", "bytes/x", "--from", "-1", "-C", "1").out == b"\xff\xfe\n"


def test_fetch_finds_the_broker_by_its_configuration(broker):
    highway(broker, "pub", "-t", "found/x", "-m", "here")
    offset = json.loads(highway(broker, "sub", "-t", "$range/found/x", "-C", "1").out)["high_watermark"] - 1
    assert commands.highway("fetch", "-c", broker.config, "found/x", offset) == (0, b"here", "")


def test_all_lines_are_acknowledged_before_the_command_ends_and_replayed_in_order(broker):
    lines = b"".join(b"line %d\n" % number for number in range(3000))
    assert highway(broker, "pub", "-t", "safe/lines", "-l", stdin=b"\n" + lines + b"\n") == (0, b"", "")
    assert highway(broker, "sub", "-t", "safe/lines", "--from", "earliest", "-C", "3000") == (0, lines, "")
    assert highway(broker, "sub", "-t", "safe/lines", "--from", "-2", "-C", "2", "-v") == (
        0,
        b"safe/lines line 2998\nsafe/lines line 2999\n",
        "",
    )


def test_a_replay_continues_with_live_messages(broker, subscriber):
    highway(broker, "pub", "-t", "fast/live", "-m", "before")
    process, printed = subscriber("-t", "fast/live", "--from", "earliest", "-q", "1", "-C", "2")
    wait_until(lambda: printed() == b"before\n", what="the stored message")
    highway(broker, "pub", "-t", "fast/live", "-m", "after")
    assert process.wait(PATIENCE_S) == 0
    assert printed() == b"before\nafter\n"


def test_an_interrupt_ends_a_subscription(broker, subscriber):
    highway(broker, "pub", "-t", "fast/end", "-m", "seen")
    process, printed = subscriber("-t", "fast/end", "--from", "earliest")
    wait_until(lambda: printed() == b"seen\n", what="the stored message")
    process.send_signal(signal.SIGINT)
    assert process.wait(PATIENCE_S) == 0
    assert printed() == b"seen\n"


@pytest.mark.usefixtures("_patient_login")
def test_a_persistent_session_gets_missed_messages(broker):
    words = ["sub", "-t", "safe/session", "-q", "1", "-c", "-i", "keeper"]
    assert highway(broker, *words, "-W", "1").code == Exit.TIME_OUT
    highway(broker, "pub", "-t", "safe/session", "-l", stdin=b"one\ntwo\n")
    assert highway(broker, *words, "-C", "2") == (0, b"one\ntwo\n", "")


@pytest.mark.usefixtures("_patient_login")
def test_a_retained_message_can_be_set_and_cleared(broker):
    highway(broker, "pub", "-t", "fast/retained", "-r", "-m", "kept")
    assert json.loads(highway(broker, "sub", "-t", "fast/retained", "-C", "1", "--json").out) == {
        "topic": "fast/retained",
        "payload": "kept",
        "qos": 0,
        "retain": True,
    }
    highway(broker, "pub", "-t", "fast/retained", "-r", "-n")
    ran = highway(broker, "sub", "-t", "fast/retained", "-W", "0.5")
    assert (ran.code, ran.out) == (Exit.TIME_OUT, b"")
    assert "stopped after 0.5 s and 0 messages" in ran.err


def test_a_missing_offset_has_exit_code_3_and_names_the_valid_range(broker):
    highway(broker, "pub", "-t", "highway/A1/control", "-m", "go")
    ran = highway(broker, "fetch", "highway/A1/control", "999999")
    assert (ran.code, ran.out) == (Exit.NOT_FOUND, b"")
    assert "no message at offset 999999 of log 'control': it holds offsets 0 to " in ran.err
    ran = highway(broker, "sub", "-t", "highway/A1/control", "--from", "999999", "-C", "1")
    assert (ran.code, ran.out) == (Exit.NOT_FOUND, b"")
    assert "offset 999999 is beyond the end of log 'control': it holds offsets 0 to " in ran.err
    ran = highway(broker, "sub", "-t", "#", "--from", "0", "-C", "1")
    assert (ran.code, ran.out) == (Exit.NOT_FOUND, b"")
    assert "an offset needs a filter whose topics are in one log" in ran.err


def test_a_refused_filter_has_exit_code_6(broker):
    ran = highway(broker, "sub", "-t", "$fetch/nonsense/a", "-C", "1", "-W", "5")
    assert (ran.code, ran.out) == (Exit.REFUSED, b"")
    assert ran.err.startswith("Error: the broker refused $fetch/nonsense/a: ")


@pytest.mark.parametrize(
    ("words", "permission"), [(["sub", "-t", "a", "--from", "15m"], "replay"), (["fetch", "a", 0], "fetch")]
)
def test_a_missing_permission_has_exit_code_6_and_is_named(tmp_path, words, permission):
    with BrokerProcess(
        tmp_path, auth={"anonymous": True, "acl": [{"allow": ["publish", "subscribe"], "topic": "#"}]}
    ) as broker:
        highway(broker, "pub", "-t", "a", "-m", "1")
        ran = highway(broker, *words)
    assert (ran.code, ran.out) == (Exit.REFUSED, b"")
    assert ran.err.endswith(f": no right to {permission} 'a'\n")


def test_a_command_without_a_login_names_the_options_for_it(tmp_path):
    (tmp_path / "passwd").touch(0o600)
    with BrokerProcess(tmp_path, auth={"password_file": str(tmp_path / "passwd")}) as broker:
        ran = highway(broker, "pub", "-t", "a", "-m", "1")
    assert ran.code == Exit.REFUSED
    assert ran.err.endswith("refused the connection: Not authorized; log in with -u NAME -P\n")


@pytest.mark.parametrize("end", [BrokerProcess.kill, BrokerProcess.stop])
def test_a_broken_connection_is_an_error(own_broker, end):
    with own_broker as broker:
        process = subprocess.Popen(
            with_port(broker, ["pub", "-t", "safe/x", "-l"]),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=ENVIRONMENT,
        )
        process.stdin.write(b"first\n")
        process.stdin.flush()
        deadline = time.monotonic() + 20
        while highway(broker, "fetch", "safe/x", "0").code != 0:
            assert time.monotonic() < deadline
        end(broker)
        _, err = process.communicate(b"second\n", timeout=PATIENCE_S)
        assert process.returncode == Exit.FAILURE
        assert b"lost the connection" in err
        assert b"Traceback" not in err


def test_log_inspect_counts_the_records_that_are_only_in_the_journal(own_broker):
    own_broker.write_config({"topics": TOPICS, "storage": {"checkpoint_interval": "1h"}})
    with own_broker as broker:
        highway(broker, "pub", "-t", "safe/x", "-l", stdin=b"1\n2\n")
        ran = commands.highway("log", "inspect", "--data-dir", broker.data, "safe")
        assert "log safe: 2 records in the journal, not yet in a segment" in ran.err


def test_log_inspect_shows_the_frames_of_a_running_broker(own_broker):
    own_broker.write_config({"topics": TOPICS, "storage": {"checkpoint_interval": "100ms"}})
    with own_broker as broker:
        reading = b'{"ts": 1790000000000, "sensor": "A1-001", "speed_kmh": 88.5}'
        highway(broker, "pub", "-t", "fast/x", "-l", stdin=b"".join(reading + b"\n" for _ in range(2000)))

        def inspect():
            ran = commands.highway("log", "inspect", "--json", "--data-dir", broker.data, "fast")
            return [json.loads(line) for line in ran.out.splitlines()]

        wait_until(inspect, what="a frame")
        frame = inspect()[0]
        assert frame["raw_bytes"] >= 4 * frame["stored_bytes"]


def test_a_broker_runs_and_stops_without_standard_streams(own_broker):
    own_broker.program = ["sh", "-c", 'exec "$@" <&- >&-', "sh", *own_broker.program]
    own_broker.start()
    own_broker.client("x").ping()
    assert own_broker.stop() == 0


def test_a_second_broker_on_the_same_directory_is_refused(own_broker):
    with own_broker as broker:
        words = [sys.executable, "-m", "highway", "serve", "-c", str(broker.config), "--listen", "127.0.0.1:0"]
        ran = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_S, check=False, env=ENVIRONMENT)
        assert ran.returncode == Exit.REFUSED
        assert str(broker.process.pid) in ran.stderr
        assert "Traceback" not in ran.stderr


def test_an_invalid_configuration_prevents_the_start(tmp_path):
    process = BrokerProcess(tmp_path, topics=[{"topic": "a/#/b"}])
    process.spawn()
    assert process.wait() == Exit.USAGE
    assert not process.data.exists()
