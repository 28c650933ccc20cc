"""The marks in a database decide what a sink writes, after a restore of either side."""

import asyncio
import copy
import shutil

import pytest

from highway.broker.extensions import generations
from highway.config.forwarders.sinks import SinkSection
from highway.forwarding.policy import SendFailure
from highway.sinks import database
from highway.sinks.database import DatabaseSink
from highway.sinks.sink import RefusedError, TargetError
from highway.sinks.target import MarkedTarget
from highway.sinks.timeouts import MAX_FACTOR, AdaptiveTimeout
from highway.storage import Durability
from tests.bridge.in_process import delete_everything, publish, remove_topic_logs, settled
from tests.sinks.restarting import Restarting


class Table(MarkedTarget):
    """A database in memory, which fails for batches of more than `most` rows."""

    address = "memory"

    def __init__(self):
        self.payloads, self.stored, self.batches, self.most = [], {}, [], 10_000

    async def connect(self):
        pass

    close = connect

    async def rehearse(self, rows):
        pass

    async def marks(self, sinks, logs):
        return {key: mark for key, mark in self.stored.items() if key[0] in sinks and key[1] in logs}

    async def write(self, rows, changes):
        self.batches += [len(rows)] * bool(rows)
        if len(rows) > self.most:
            raise TargetError("timed out")
        if any(row.record[5] == b"unfit" for row in rows):
            raise RefusedError("violates a constraint", SendFailure.UNFIT)
        assert all(before in (None, self.stored.get(key, 0)) for key, (before, _) in changes.items())
        self.payloads += [row.record[5] for row in rows]
        self.stored |= {key: after for key, (_, after) in changes.items()}


@pytest.fixture
def harness(tmp_path_factory):
    return Restarting(tmp_path_factory.mktemp("broker"))


def write(harness, table, name="up-data", seek=None, **settings):
    """Run a sink until it has caught up, and return its state."""

    async def run():
        section = SinkSection(
            topics=["#"], backoff="10ms", postgresql={"url": "postgresql://db", "table": "t"}, **settings
        )
        sink = DatabaseSink(harness.broker, "up", section, name, table)
        await settled(harness, sink.tick())
        if seek is not None:
            await settled(harness, sink.seek(dict.fromkeys(sink.positions.logs, seek)))
        while sink.state != "connected" or sink.lag_records:
            assert "internal" not in sink.error
            await settled(harness, asyncio.sleep(0.001))
        await sink.close()
        return sink.status()

    return asyncio.run(run())


def test_a_database_without_marks_gets_all_since_the_start_of_the_sink(harness):
    publish(harness, "a", b"before the sink")
    harness.advance(1)
    write(harness, table := Table(), start="latest")
    publish(harness, "a", b"1")
    write(harness, table)
    write(harness, empty := Table())
    assert empty.payloads == table.payloads == [b"1"]


def test_a_restored_database_gets_the_messages_that_have_reused_offsets_since_a_restore_of_the_broker(
    harness, tmp_path
):
    publish(harness, "a", b"1")
    harness.restart()
    shutil.copytree(harness.directory, tmp_path / "saved")
    publish(harness, "a", b"2", b"3", b"4")
    write(harness, table := Table())
    backup = copy.deepcopy(table)
    restored = Restarting(tmp_path / "saved")
    publish(restored, "a", b"5", b"6")
    write(restored, table)
    write(restored, backup)
    assert backup.payloads == table.payloads == [b"1", b"2", b"3", b"4", b"5", b"6"]


def test_a_restored_broker_finds_the_dead_letters_that_the_database_has_refused_since_the_backup(harness, tmp_path):
    publish(harness, "a", b"1", b"unfit", b"2")
    harness.restart()
    shutil.copytree(harness.directory, tmp_path / "saved")
    assert write(harness, table := Table())["set_aside"] == 1
    assert write(Restarting(tmp_path / "saved"), table)["set_aside"] == 1
    assert table.payloads == [b"1", b"2"]


def test_what_a_restored_database_lacks_and_the_log_no_longer_has_is_lost(harness):
    publish(harness, "a", b"1")
    write(harness, table := Table())
    backup = copy.deepcopy(table)
    publish(harness, "a", b"2", b"3")
    write(harness, table)
    delete_everything(harness)
    assert [write(harness, one)["lost"] for one in (table, backup, backup)] == [0, 2, 2]


def test_what_a_restored_database_lacks_of_removed_logs_is_lost(tmp_path):
    harness = Restarting(tmp_path, ((b"#", "each", 0),), per_topic={"each": 100})
    publish(harness, "a", b"1")
    publish(harness, "complete", b"1")
    write(harness, table := Table())
    backup = copy.deepcopy(table)
    publish(harness, "a", b"2", b"3")
    publish(harness, "new", b"4")
    write(harness, table)
    remove_topic_logs(harness)
    harness.restart()
    assert [write(harness, one)["lost"] for one in (table, backup, backup)] == [0, 3, 3]


def test_what_a_seek_has_skipped_stays_skipped(harness):
    publish(harness, "a", b"1")
    write(harness, table := Table())
    harness.restart()
    publish(harness, "a", b"2")
    harness.restart()
    write(harness, table, seek=2)
    harness.restart()
    write(harness, table)
    assert table.payloads == [b"1"]


def test_a_broker_with_a_new_name_continues_at_its_own_positions(harness):
    """It gets one when it moves to a cluster."""
    publish(harness, "a", b"1")
    write(harness, table := Table())
    publish(harness, "a", b"2")
    write(harness, table, "up-cluster")
    assert table.payloads == [b"1", b"2"]


@pytest.mark.slow
def test_the_mark_of_an_idle_log_outlasts_its_generation(tmp_path, monkeypatch):
    monkeypatch.setattr(generations, "MAX_GENERATIONS", 4)
    harness = Restarting(tmp_path, ((b"a", "a", Durability.FAST), (b"#", "b", Durability.FAST)))
    table = Table()
    for topic in "abbbbbbb":
        publish(harness, topic, topic.encode())
        write(harness, table)
        harness.restart()
    assert b"".join(table.payloads) == b"abbbbbbb"


def test_batches_shrink_after_a_failure_and_grow_again(harness, monkeypatch):
    monkeypatch.setattr(database, "MAX_RECORDS", 100)
    table = Table()
    table.most = 30
    publish(harness, "a", *[b"1"] * 300)
    write(harness, table)
    assert (table.batches[:7], len(table.payloads)) == ([100, 50, 25, 28, 31, 15, 16], 300)


def test_data_that_moves_is_progress_and_the_time_limit_grows_and_shrinks(monkeypatch):
    async def run():
        loop, timeout = asyncio.get_running_loop(), AdaptiveTimeout(1000)
        now = [0.0]
        monkeypatch.setattr(loop, "time", lambda: now[0])

        async def take(pieces, seconds):
            async with timeout.watch(is_write=True):
                async for _ in timeout.pieces(bytes(pieces << 16)):
                    now[0] += seconds
                    for _ in range(3):
                        await asyncio.sleep(0)

        await take(10, 0.9)
        for _ in range(10):
            with pytest.raises(TargetError, match="no progress"):
                await take(1, 100)
        assert timeout.seconds == MAX_FACTOR
        for _ in range(10):
            await take(1, 0.1)
        assert timeout.seconds == 1

    asyncio.run(run())
