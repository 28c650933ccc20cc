"""After a clean stop, sleepers get their messages without a search. In every other case, they get the same ones."""

import errno
import os
import shutil
from contextlib import nullcontext
from dataclasses import replace

import pytest

from highway.broker.logs import backlog_refills, saved_backlogs
from highway.erasure.directory import erase
from highway.storage import Durability
from highway.storage.checking.offline_compaction import compact
from highway.storage.log.log import Log
from tests.broker.harness import BrokerHarness
from tests.broker.resuming import gaps, numbers, publish, subscribe_and_sleep, wake
from tests.harness import packets


@pytest.fixture
def harness(tmp_path, monkeypatch):
    """A broker in which the commands 1 and 2 wait, among many readings."""
    monkeypatch.setattr(saved_backlogs, "MIN_MESSAGES", 50)
    harness = BrokerHarness(tmp_path / "data", ((b"#", "other", Durability.BALANCED),))
    subscribe_and_sleep(harness, "dev/+", "silent/#")
    publish(harness, "dev/a", 1, 2)
    add_readings(harness)
    return harness


def add_readings(harness):
    harness.connect("meter").send(packets.publish("noise", b"0") * 70)


def hints(harness):
    return list(harness.directory.glob("logs/*/hint.tmp"))


def stop(harness):
    harness.broker.close()
    harness.storage.close()
    harness.scheduler.soon.clear()
    harness.scheduler.timers.clear()


def stop_and_read_hint(harness):
    stop(harness)
    (path,) = hints(harness)
    return path, path.read_bytes()


def listed(harness):
    return harness.broker.router.filters.backlogs.entries


def seal(harness):
    harness.restart()  # writes the log's tail to its segment
    harness.storage.logs["other"].roll(lambda: None)
    harness.settle()


def test_a_sleeper_needs_no_read_after_several_stops_of_a_busy_broker(harness, monkeypatch):
    harness.restart()
    harness.connect("office").feed(packets.publish("dev/b", b"3", qos=1, packet_id=1))  # not yet visible at the stop
    harness.restart()
    harness.advance(60)
    assert not hints(harness)
    for method in ("read", "load", "scan"):
        monkeypatch.delattr(Log, method)
    assert numbers(wake(harness).drain()) == [1, 2, 3]


def test_a_backlog_that_a_crash_has_shortened_is_saved_as_incomplete(harness):
    harness.kill()
    publish(harness, "dev/b", 3)
    harness.restart()
    assert listed(harness) == 1
    assert numbers(wake(harness).drain()) == [1, 2, 3]


@pytest.mark.parametrize(("limit", "value"), [("MIN_MESSAGES", 100), ("MAX_SAVING_S", -1), ("MAX_SAVED_BYTES", 0)])
def test_a_small_log_or_an_exceeded_limit_leaves_no_file(harness, monkeypatch, limit, value):
    monkeypatch.setattr(saved_backlogs, limit, value)
    stop(harness)
    assert not hints(harness)


def test_the_size_limit_leaves_out_the_largest_backlogs(harness, monkeypatch):
    monkeypatch.setattr(saved_backlogs, "MAX_SAVED_BYTES", 500)
    subscribe_and_sleep(harness, "#", name="archive")
    add_readings(harness)
    harness.restart()
    assert listed(harness) == 2
    assert numbers(wake(harness, "archive").drain()) == [0] * 70


DAMAGES = {
    "a kill before the write": lambda _: b"",
    "a kill during the write": lambda data: data[:-4],
    "a power cut that leaves zeros": lambda data: bytes(len(data)),
    "a power cut that loses a block": lambda data: data[:70] + bytes(20) + data[90:],
}


@pytest.mark.slow
@pytest.mark.parametrize("cause", DAMAGES)
def test_an_incomplete_file_is_ignored_and_deleted(harness, cause):
    path, data = stop_and_read_hint(harness)
    path.write_bytes(DAMAGES[cause](data))
    harness.start()
    assert (harness.storage.report.clean, listed(harness), hints(harness)) == (True, 0, [])
    assert numbers(wake(harness).drain()) == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("later", [[], [3]])
@pytest.mark.parametrize("crash", ["kill", "reboot"])
def test_a_crash_just_after_the_file_was_read_loses_nothing(harness, crash, later):
    path, data = stop_and_read_hint(harness)
    harness.start()
    publish(harness, "dev/b", *later)
    if crash == "reboot":
        path.write_bytes(data)  # its deletion wasn't synced
    getattr(harness, crash)()
    assert (listed(harness), hints(harness)) == (0, [])
    assert numbers(wake(harness).drain()) == [1, 2, *later]


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_failed_write_leaves_no_file_and_the_stop_is_clean(harness, monkeypatch, code):
    write, refused = os.pwrite, []

    def fail_for_hint(fd, data, position):
        if hints(harness):
            refused.append(fd)
            raise OSError(code, os.strerror(code))
        return write(fd, data, position)

    monkeypatch.setattr(os, "pwrite", fail_for_hint)
    stop(harness)
    assert (len(refused), hints(harness)) == (1, [])
    harness.start()
    assert harness.storage.report.clean
    assert numbers(wake(harness).drain()) == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(("command", "expected"), [("erase", []), ("compact", [2])])
def test_an_offline_command_deletes_the_file_and_a_copy_brings_nothing_back(harness, command, expected):
    seal(harness)
    path, data = stop_and_read_hint(harness)
    if command == "erase":
        erase(harness.directory, [b"dev/a"], {}, lambda *_: nullcontext(lambda _: None))
    else:
        compact(harness.directory, ["other"], lambda _: None)
    assert not hints(harness)
    path.write_bytes(data)
    harness.start()
    assert numbers(wake(harness).drain()) == expected


def test_a_message_that_was_compacted_before_a_reload_stays_away(harness):
    seal(harness)
    harness.storage.change_logs([replace(log, cleanup="compact") for log in harness.logs])
    harness.storage.maintainer.compact_now(harness.storage.logs["other"])
    harness.storage.change_logs(harness.logs)
    harness.restart()
    assert numbers(wake(harness).drain()) == [2]


def test_the_file_of_a_copied_directory_does_not_fit_although_the_offsets_do(harness, tmp_path):
    stop(harness)
    shutil.copytree(harness.directory, tmp_path / "copy")
    harness.start()
    publish(harness, "dev/b", 3)
    _, data = stop_and_read_hint(harness)
    harness.directory = tmp_path / "copy"
    harness.start()
    publish(harness, "dev/b", 4)
    path, _ = stop_and_read_hint(harness)
    path.write_bytes(data)
    harness.start()
    assert numbers(wake(harness).drain()) == [1, 2, 4]


def test_deleted_messages_are_not_saved_but_reported(harness):
    seal(harness)
    publish(harness, "dev/b", 3)
    add_readings(harness)
    harness.storage.trim("other", 72, lambda _: None)
    harness.settle()
    harness.restart()
    assert listed(harness) == 1
    messages = wake(harness).drain()
    assert (numbers(messages), gaps(messages)) == ([3], {(0, 71)})


@pytest.mark.slow
@pytest.mark.parametrize("at_once", [False, True])
def test_after_a_crash_only_too_many_searches_at_once_start_the_shared_pass(harness, monkeypatch, at_once):
    monkeypatch.setattr(backlog_refills, "LONE_SEARCHES", 2)
    names = [f"s{number}" for number in range(6)]
    for number, name in enumerate(names):
        subscribe_and_sleep(harness, name, name=name, version=4)
        publish(harness, name, number)
    add_readings(harness)
    harness.restart()
    harness.kill()
    if at_once:
        sensors = [harness.unsettled(packets.connect(name, clean=False)) for name in names]
        harness.settle()
    else:
        sensors = [wake(harness, name, version=4) for name in names]
    assert [numbers(sensor.drain()) for sensor in sensors] == [[number] for number in range(6)]
    assert bool(listed(harness)) == at_once  # the pass also lists the commands of the device that still sleeps
