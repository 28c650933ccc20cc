"""A start keeps the former limits if the new ones would delete messages."""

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
from highway.server.consent.start import StartLimits
from highway.server.engines import close_storage, open_storage
from highway.storage.backup.backup import create_backup
from highway.storage.backup.restore import restore_backup
from highway.storage.log import planner
from tests.harness import commands
from tests.harness.broker_process import BrokerProcess, wait_until

pytestmark = pytest.mark.slow

ENTRY = {"topic": "a/#", "log": "a", "retention": "unlimited"}


@pytest.fixture
def broker(tmp_path):
    """A stopped broker with 100 messages of 20 kB."""
    with BrokerProcess(tmp_path, topics=[ENTRY]) as broker, broker.client("sensor") as client:
        for number in range(100):
            client.publish("a/1", random.Random(number).randbytes(20_000), qos=1)
    return broker


def test_a_shorter_retention_waits_for_consent_at_a_start(broker):
    assert read_last_run(broker.data).file == broker.config
    broker.write_config({"topics": [ENTRY | {"retention": "1s"}], "storage": {"reaper_interval": "100ms"}})
    segments = list(broker.data.glob("logs/a-*/*"))
    with broker:
        assert broker.lines(r"WARNING.*topics.a.retention \(unlimited -> 1s\) would delete 100 messages of the log a,")
    assert read_last_run(broker.data).logs["a"].retention_ms is None
    with highway.Broker(broker.config, allow_trim=True):
        wait_until(lambda: not all(path.exists() for path in segments))
    assert read_last_run(broker.data).logs["a"].retention_ms == 1000


def test_compaction_with_consent_spares_its_log_from_a_lower_total(broker, caplog):
    broker.write_config({"topics": [ENTRY | {"cleanup": "compact"}], "storage": {"max_bytes": "1MiB"}})
    with highway.Broker(broker.config, allow_trim=True):
        assert "topics.a.cleanup deletes messages (compaction deletes stored messages" in caplog.text
        assert "storage.max_bytes deletes" not in caplog.text


def test_a_lower_total_deletes_what_it_announces(broker):
    broker.write_config({"topics": [ENTRY], "storage": {"max_bytes": "1MiB", "reaper_interval": "2s"}})
    with broker:
        assert commands.highway("reload", "--allow-trim", "--data-dir", broker.data).code == 0
        deleted = broker.wait_for_line("segment deleted: log=a").partition("messages=")[2].split()[0]
        assert broker.lines(f"storage.max_bytes .* would delete {deleted} messages of the log a")
    assert int(deleted) < 100


@pytest.mark.sampled
@pytest.mark.parametrize("free_bytes", [0, 2**30])
@pytest.mark.parametrize("key", ["retention_bytes", "max_bytes"])
def test_each_preview_warns_if_a_full_disk_costs_a_whole_segment(broker, monkeypatch, caplog, key, free_bytes):
    def warns(*words):
        ran = commands.highway(*words, "--data-dir", broker.data)
        return warning in ran.out.decode() + ran.err

    warning = "log a stays above its size limit"
    monkeypatch.setattr(planner, "space_for_copies", lambda *_: free_bytes)
    with highway.Broker(broker.config):
        if key == "max_bytes":
            broker.write_config({"topics": [ENTRY], "storage": {key: "1MiB"}})
        else:
            broker.write_config({"topics": [ENTRY | {key: "1MiB", "segment_bytes": "128KiB"}]})
        assert warns("config", "diff") == (not free_bytes)
    with highway.Broker(broker.config, allow_trim=True):
        assert (warning in caplog.text) == warns("retention", "plan") == (not free_bytes)


def test_offsets_that_a_restore_has_skipped_are_not_counted_as_messages(broker, tmp_path):
    create_backup(broker.data, tmp_path / "backup")
    shutil.rmtree(broker.data)
    restore_backup(tmp_path / "backup", broker.data)
    broker.write_config({"topics": [ENTRY | {"retention": "1s"}]})
    with broker:
        (warning,) = broker.lines("WARNING.*messages of the log")
    assert warning.endswith(" 100 messages of the log a")


def test_the_built_in_configuration_deletes_nothing_from_a_directory_of_unknown_origin(broker):
    for name in (LAST_RUN, "last-good.yaml"):
        (broker.data / name).unlink()
    settings = Source(broker.config).load()
    check = StartLimits(replace(settings, logs=(replace(settings.logs[0], retention_ms=1),)), Source())

    async def start():
        storage = await open_storage(check.careful_settings, asyncio.get_running_loop(), SystemClock())
        with pytest.raises(ConfigError, match="would delete 100 messages of the log a; name a file with -c"):
            await check.apply(storage)
        await close_storage(storage)
        return storage.logs["a"].log_start_offset

    assert asyncio.run(start()) == 0
