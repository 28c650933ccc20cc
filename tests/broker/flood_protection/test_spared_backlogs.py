"""A limit that nobody wrote deletes nothing that a session or group waits for, as far as there is room."""

import random
from dataclasses import replace
from unittest.mock import Mock

import pytest

from highway.broker.flood_protection import copy_costs
from highway.broker.flood_protection.waiting_readers import WaitingReaders
from highway.server.health.disk import Disk
from highway.storage.log import spared
from highway.storage.settings import DAY_MS, MIB
from tests.broker.flood_protection.awaited_messages import STOPS, command, sleep, start, wait, wake
from tests.harness import packets, packets5

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
COMMANDS = [b"%d" % number for number in range(30)]
BY_TIME = {"is_built_in": True, "retention_ms": HOUR_MS, "retention_bytes": None}
BY_SIZE = {"size_is_built_in": True}
LIMITS = pytest.mark.parametrize("limit", [BY_TIME, BY_SIZE], ids=["time", "size"])


@pytest.fixture(autouse=True)
def few_copies(monkeypatch):
    monkeypatch.setattr(copy_costs, "MAX_WAITING", 5)


def exceed(harness, topic="camera"):
    """Let a camera and three hours pass, so that either limit would delete all that the log has now."""
    camera = harness.connect("camera")
    for number in range(20):
        camera.send(packets.publish(topic, random.Random(number).randbytes(4000)))
    for _ in range(3):
        wait(harness, 3600)


def log_start(harness):
    return harness.storage.logs["other"].log_start_offset


def preview(harness, *, only_new=True, max_bytes=None, **keys):
    found = []
    harness.storage.plan_retention(
        [replace(harness.logs[0], **keys)], found.append, only_new=only_new, max_bytes=max_bytes
    )
    harness.settle()
    return found[0].get("other")


@LIMITS
@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("stop", STOPS)
def test_a_session_gets_its_whole_backlog_which_is_then_deleted(tmp_path, limit, qos, stop):
    harness = start(tmp_path, **limit)
    sleep(harness, qos=qos)
    command(harness, *COMMANDS, qos=qos)
    exceed(harness)
    getattr(harness, stop)()
    wait(harness, 200)
    backlog = harness.storage.spared["other"]
    assert (backlog.reader, backlog.from_offset, backlog.is_at_risk) == ("session door", 0, False)
    assert backlog.records > len(COMMANDS)
    assert wake(harness) == (COMMANDS, False)
    wait(harness, 200)
    assert log_start(harness) > len(COMMANDS)
    assert not harness.storage.spared


@LIMITS
@pytest.mark.parametrize("stop", STOPS)
def test_a_sleeper_whose_topics_got_nothing_keeps_nothing(tmp_path, limit, stop):
    harness = start(tmp_path, **limit)
    sleep(harness)
    command(harness, *COMMANDS, topic="window/lock")
    getattr(harness, stop)()
    exceed(harness)
    assert log_start(harness) > len(COMMANDS)
    assert not harness.storage.spared


@LIMITS
@pytest.mark.parametrize("stop", STOPS)
def test_an_expired_message_keeps_nothing(tmp_path, limit, stop):
    harness = start(tmp_path, **limit)
    sleep(harness)
    harness.connect5("office").send(
        packets5.publish("door/lock", b"late", qos=1, packet_id=1, message_expiry_interval=60)
    )
    getattr(harness, stop)()
    exceed(harness)
    assert log_start(harness) > 0
    assert not harness.storage.spared


@pytest.mark.parametrize("is_sent", [False, True])
def test_only_the_first_round_for_a_forgotten_session_searches_all_sessions(tmp_path, monkeypatch, is_sent):
    harness = start(tmp_path, **BY_TIME)
    sleep(harness)
    door = is_sent and harness.connect("door", clean=False)
    command(harness, b"1")
    if door:
        door.drop()
    exceed(harness)
    search = Mock(side_effect=AssertionError)
    monkeypatch.setattr(WaitingReaders, "first_awaited", search)
    wait(harness, 200)
    assert (search.call_count, harness.storage.spared["other"].reader) == (0, "session door")


@LIMITS
def test_the_reader_that_is_furthest_behind_decides_when_the_first_has_returned(tmp_path, limit):
    harness = start(tmp_path, **limit)
    for name in "door", "gate", "window":
        sleep(harness, name, f"{name}/#")
    for name in "window", "gate", "door":
        command(harness, *COMMANDS, topic=f"{name}/lock")
        exceed(harness)
    for name in "window", "gate", "door":
        assert harness.storage.spared["other"].reader == f"session {name}"
        before = log_start(harness)
        assert wake(harness, name) == (COMMANDS, False)
        harness.broker.clients[name].connection_lost()
        command(harness, b"later", topic=f"{name}/lock")
        wait(harness, 200)
        assert log_start(harness) > before


@LIMITS
def test_an_unacknowledged_message_keeps_its_segment(tmp_path, limit):
    harness = start(tmp_path, **limit)
    door = harness.connect("door", clean=False).send(packets.subscribe(1, ("door/#", 1)))
    command(harness, *COMMANDS[:10])
    door.drop()
    exceed(harness)
    assert log_start(harness) == 0
    assert wake(harness) == (COMMANDS[:10], False)


@pytest.mark.parametrize(
    "limit",
    [
        BY_TIME | {"retention_bytes": 16_384},
        BY_SIZE | {"retention_ms": HOUR_MS},
        BY_SIZE | {"is_built_in": True, "retention_ms": DAY_MS},
    ],
    ids=["written size", "written time", "the day that stands for a written time"],
)
def test_a_limit_that_the_operator_chose_waits_for_nobody(tmp_path, limit):
    harness = start(tmp_path, **limit)
    sleep(harness)
    command(harness, *COMMANDS)
    exceed(harness)
    for _ in range(4):
        wait(harness, 8 * 3600)
    assert log_start(harness) > len(COMMANDS)


@LIMITS
def test_beyond_the_room_the_oldest_segments_go_and_leave_copies(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(spared, "MOST_BYTES", 3 * MIB)
    harness = start(tmp_path, **limit)
    sleep(harness)
    command(harness, *COMMANDS)
    exceed(harness, topic="door/camera")
    backlog = harness.storage.spared["other"]
    assert backlog.is_at_risk
    assert backlog.from_offset == log_start(harness) > len(COMMANDS)
    payloads, is_told = wake(harness)
    assert (payloads[:5], is_told) == (COMMANDS[:5], True)
    assert len(payloads) == 5 + harness.storage.logs["other"].log_end_offset - backlog.from_offset


def test_a_failed_search_keeps_the_backlog(tmp_path, monkeypatch, caplog):
    async def fail(*_):
        raise RuntimeError("a fault")

    harness = start(tmp_path, **BY_TIME)
    sleep(harness)
    command(harness, *COMMANDS)
    monkeypatch.setattr(WaitingReaders, "first_awaited", fail)
    exceed(harness)
    assert "retention can't tell who waits" in caplog.text
    caplog.clear()
    assert wake(harness) == (COMMANDS, False)


def test_a_growing_backlog_is_no_sign_that_the_disk_fills(tmp_path):
    harness = start(tmp_path, **BY_SIZE)
    sleep(harness)
    command(harness, *COMMANDS)
    disk = Disk(harness.broker.core)
    for _ in range(3):
        exceed(harness)
        disk.measure(list(harness.broker.logs.feeds.values()))
    assert harness.storage.spared["other"].bytes > 200_000
    assert abs(disk.growth * 6 * 3600) < 16_384


@pytest.mark.parametrize(
    ("limit", "edit"), [(BY_TIME, {"retention_is_built_in": False}), (BY_SIZE, {"size_is_built_in": False})]
)
def test_a_preview_counts_a_backlog_only_for_the_edit_that_ends_it(tmp_path, limit, edit):
    harness = start(tmp_path, **limit)
    sleep(harness)
    command(harness, *COMMANDS)
    exceed(harness)
    backlog = harness.storage.spared["other"]
    assert preview(harness, only_new=False) is None
    assert preview(harness, max_bytes=1024 * MIB) is None
    for deletion in preview(harness, **edit), preview(harness, max_bytes=MIB // 2):
        assert (deletion.from_offset, deletion.to_offset) == (0, backlog.to_offset)
    wake(harness)
    assert preview(harness, **edit) is None  # although no round has deleted the backlog yet
