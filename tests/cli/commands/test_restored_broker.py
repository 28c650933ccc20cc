"""What the commands say about a broker that was restored from a backup."""

import json
import shutil
import socket

import pytest

from highway.cli.main import run
from tests.harness.broker_process import BrokerProcess
from tests.harness.publisher import publish_all
from tests.harness.raw_client import close_all

MESSAGES = 100


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    """A restored broker with a SAFE log, whose messages a bridge has not sent and a client has got."""
    folder = tmp_path_factory.mktemp("restored")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        bridges = {"up": {"addresses": [f"127.0.0.1:{closed.getsockname()[1]}"], "topics": [{"from": "a/#"}]}}
        process = BrokerProcess(folder, topics=[{"topic": "a/#", "log": "a", "durability": "SAFE"}], bridges=bridges)
        with process:
            with process.client("away", clean=False) as client:
                client.subscribe(("a/#", 1))
                client.disconnect()
            publish_all(process.port, "a/b", [b"%d" % number for number in range(MESSAGES)])
            assert run(["backup", "create", str(folder / "backup"), "--data-dir", str(process.data)]) == 0
        shutil.rmtree(process.data)
        assert run(["backup", "restore", str(folder / "backup"), str(process.data)]) == 0
        with process:
            publish_all(process.port, "a/b", [b"new"])
            with process.client("away", clean=False) as client:
                assert client.messages(MESSAGES + 1)[-1].payload == b"new"
            yield process
            close_all()


@pytest.fixture
def admin(broker, highway):
    return lambda *words: highway(*words, "--data-dir", broker.data).out


@pytest.mark.slow
def test_the_size_of_a_log_includes_records_that_are_in_no_segment_yet(admin):
    assert " 0 B " not in next(line for line in admin("log").splitlines() if line.startswith("a "))
    log = next(log for log in map(json.loads, admin("log", "--json").splitlines()) if log["log"] == "a")
    assert log["bytes"] + log["journal_bytes"] > MESSAGES


def test_unused_offsets_do_not_shrink_the_lag_in_bytes(admin):
    bridge = json.loads(admin("bridge", "--json"))
    assert bridge["lag_records"] == MESSAGES + 1
    assert bridge["lag_bytes"] > MESSAGES


def test_a_session_names_the_restore_as_a_cause_of_unused_offsets(admin):
    (line,) = [line for line in admin("sessions", "show", "away").splitlines() if line.startswith("unused")]
    assert "before a crash or a restore may be lost" in line
    assert "SAFE" not in line
