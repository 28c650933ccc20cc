"""What the API and the commands say about gaps, dropped messages and waiting messages."""

import json
from types import SimpleNamespace

import pytest

from highway.broker.sys_topics import Counters
from highway.server.http.measurements.drops import RECENT_S, Drops, joined_drops
from tests.harness.broker_process import BrokerProcess
from tests.harness.clock import ManualClock
from tests.harness.commands import highway, run_at
from tests.harness.http import ask
from tests.harness.publisher import publish_all

TOPICS = [
    {"topic": "plant/#", "log": "plant"},
    {"topic": "fast/#", "log": "fast", "durability": "FAST", "flush_interval": "10s", "sync_interval": "10s"},
]


@pytest.mark.slow
def test_a_gap_says_whether_a_crash_may_have_lost_messages(tmp_path):
    with BrokerProcess(tmp_path, topics=TOPICS) as broker:
        for topic in ("plant/a", "fast/a"):
            publish_all(broker.port, topic, [b"1"])
        broker.kill()
        broker.start()
        publish_all(broker.port, "plant/a", [b"2"])
        incidents = {log["log"]: log["incident"] for log in ask(broker, "overview")["state"]["logs"]}
        for log, may_be_loss, words in ("plant", False, "nothing was lost"), ("fast", True, "may be lost"):
            (gap,) = ask(broker, f"logs/{log}")["gaps"]
            assert (gap["may_be_loss"], incidents[log]) == (may_be_loss, gap)
            assert words in gap["meaning"]
            assert json.loads(run_at(broker, "log", "gaps", log, "--json").out)["may_be_loss"] is may_be_loss
            assert words.encode() in run_at(broker, "log", "gaps", log).out
        assert "nothing was lost" in ask(broker, "logs/plant/records/5")["detail"]
        assert "nothing was lost" in highway("fetch", "plant/a", "5", "-p", str(broker.port)).err


@pytest.mark.slow
def test_sessions_and_devices_show_the_same_waiting_messages(tmp_path):
    with BrokerProcess(tmp_path) as broker, broker.client("door", clean=False) as door:
        door.auto_ack = False
        door.subscribe(("cmd", 1))
        publish_all(broker.port, "cmd", [b"open", b"close"])
        door.messages(2)
        session = ask(broker, "sessions/door")
        (device,) = ask(broker, "devices?search=door")["devices"]
        assert (session["lag"], session["waiting_messages"], device["waiting"]) == (0, 2, 2)
        assert b"waits for      2 messages" in run_at(broker, "sessions", "show", "door").out


def test_only_a_recent_unintended_drop_is_a_loss():
    clock, counters = ManualClock(), Counters()
    drops = Drops(SimpleNamespace(clock=clock, counters=counters))

    def verdicts():
        return {row["reason"]: (row["messages"], row["is_recent_loss"]) for row in drops.as_json()}

    assert verdicts() == {}
    counters.skipped["expired"] += 1
    counters.acl_denied += 2
    assert verdicts() == {"expired": (1, False), "denied": (2, True)}
    clock.advance(RECENT_S)
    assert verdicts()["denied"] == (2, False)
    counters.acl_denied += 1
    assert verdicts()["denied"] == (3, True)


def test_the_drops_of_nodes_add_up_and_the_newest_decides():
    old = {"reason": "denied", "messages": 5, "last_ms": 1, "is_recent_loss": False}
    new = {"reason": "denied", "messages": 1, "last_ms": 9, "is_recent_loss": True}
    assert joined_drops([old, new]) == joined_drops([new, old]) == [new | {"messages": 6}]
