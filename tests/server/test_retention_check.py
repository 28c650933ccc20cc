"""A start says what its settings delete."""

import asyncio
import random
import shutil
from dataclasses import replace

import pytest

import highway
from highway.clock import SystemClock
from highway.config import Source
from highway.config.last_run import LAST_RUN, read_last_run
from highway.errors import ConfigError
from highway.server.engines import close_storage, open_storage
from highway.server.retention_check import RetentionCheck, size_limit_of
from highway.storage.backup.backup import create_backup
from highway.storage.backup.restore import restore_backup
from highway.storage.log import retention
from tests.harness import commands
from tests.harness.broker_process import BrokerProcess, wait_until

ENTRY = {"topic": "a/#", "log": "a", "retention": "unlimited"}


@pytest.fixture
def broker(tmp_path):
    """A stopped broker with 100 messages of 20 kB."""
    with BrokerProcess(tmp_path, topics=[ENTRY]) as broker, broker.client("sensor") as client:
        for number in range(100):
            client.publish("a/1", random.Random(number).randbytes(20_000), qos=1)
    return broker


def test_a_shorter_retention_is_announced_once_and_then_applies(broker):
    assert read_last_run(broker.data).file == broker.config
    broker.write_config({"topics": [ENTRY | {"retention": "1s"}], "storage": {"reaper_interval": "100ms"}})
    segments = list(broker.data.glob("logs/a-*/*"))
    with broker:
        wait_until(lambda: not all(path.exists() for path in segments))
    with broker:
        (warning,) = broker.lines("WARNING.*retention")
    assert warning.endswith("the shorter retention deletes 100 messages of the log a")


@pytest.mark.slow
def test_compaction_is_announced_and_spares_its_log_from_a_lower_total(broker):
    broker.write_config({"topics": [ENTRY | {"cleanup": "compact"}], "storage": {"max_bytes": "1MiB"}})
    with broker:
        assert broker.lines("compaction keeps only .* of 100 messages of the log a")
        assert not broker.lines("the lower storage.max_bytes")


@pytest.mark.slow
def test_a_lower_total_deletes_what_it_announces(broker):
    broker.write_config({"topics": [ENTRY], "storage": {"max_bytes": "1MiB", "reaper_interval": "2s"}})
    with broker:
        deleted = broker.wait_for_line("segment deleted: log=a").partition("messages=")[2].split()[0]
        assert broker.lines(f"the lower storage.max_bytes deletes about {deleted} messages of the log a")
    assert int(deleted) < 100


@pytest.mark.slow
@pytest.mark.parametrize("free_bytes", [0, 2**30])
@pytest.mark.parametrize("key", ["retention_bytes", "max_bytes"])
def test_each_preview_warns_if_a_full_disk_costs_a_whole_segment(broker, monkeypatch, caplog, key, free_bytes):
    def warns(*words):
        ran = commands.highway(*words, "--data-dir", broker.data)
        return warning in ran.out.decode() + ran.err

    warning = "deletes a whole segment of log a"
    monkeypatch.setattr(retention, "space_for_copies", lambda *_: free_bytes)
    with highway.Broker(broker.config):
        if key == "max_bytes":
            broker.write_config({"topics": [ENTRY], "storage": {key: "1MiB"}})
        else:
            broker.write_config({"topics": [ENTRY | {key: "1MiB", "segment_bytes": "128KiB"}]})
        assert warns("config", "diff") == (not free_bytes)
    with highway.Broker(broker.config):
        assert (warning in caplog.text) == warns("retention", "plan") == (not free_bytes)


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"retention": "1s"}, {"cleanup": "compact"}])
def test_offsets_that_a_restore_has_skipped_are_not_counted_as_messages(change, broker, tmp_path):
    create_backup(broker.data, tmp_path / "backup")
    shutil.rmtree(broker.data)
    restore_backup(tmp_path / "backup", broker.data)
    broker.write_config({"topics": [ENTRY | change]})
    with broker:
        (warning,) = broker.lines("WARNING.*messages of the log")
    assert warning.endswith(" 100 messages of the log a")


@pytest.mark.slow
def test_the_built_in_configuration_deletes_nothing_from_a_directory_of_unknown_origin(broker):
    for name in (LAST_RUN, "last-good.yaml"):
        (broker.data / name).unlink()
    settings = Source(broker.config).load()
    check = RetentionCheck(replace(settings, logs=(replace(settings.logs[0], retention_ms=1),)), Source())

    async def start():
        storage = await open_storage(check.careful_settings, asyncio.get_running_loop(), SystemClock())
        with pytest.raises(ConfigError, match="would delete 100 messages of the log a; name a file with -c"):
            await check.apply(storage)
        await close_storage(storage)
        return storage.logs["a"].log_start_offset

    assert asyncio.run(start()) == 0


def test_limits_beyond_the_disk_get_a_warning(tmp_path):
    limit = f"{shutil.disk_usage(tmp_path).free * 2 // 3}B"
    topics = [{"topic": name, "retention_bytes": limit} for name in "ab"]
    with BrokerProcess(tmp_path, topics=topics) as broker:
        assert broker.lines("WARNING.*the size limits of the logs allow .* but the disk has room for")


@pytest.mark.parametrize(
    ("entry", "max_bytes", "mib"),
    [
        ("retention_bytes: 100MiB", "unlimited", 356),
        ("retention_bytes: 100MiB", "300MiB", 300),
        ("retention_bytes: 100MiB", "1GiB", 356),
        ("retention_bytes: unlimited", "1GiB", 1024),
        ("retention_bytes: 100MiB, per_topic: true, max_logs: 10", "unlimited", 1256),
    ],
)
def test_size_limits_are_added_up(entry, max_bytes, mib, tmp_path):
    (tmp_path / "c.yaml").write_text(f"topics: [{{topic: a, {entry}}}]\nstorage: {{max_bytes: {max_bytes}}}")
    assert size_limit_of(Source(tmp_path / "c.yaml").load()) == mib * 2**20
