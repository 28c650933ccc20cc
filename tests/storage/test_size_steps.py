"""`retention_bytes` deletes an eighth of its limit at a time, with the default `segment_bytes`."""

from dataclasses import replace

import pytest

from highway.storage import LogSettings
from tests.storage.harness import SMALL
from tests.storage.limited_log import leave_free
from tests.storage.small_logs import SAFE, opened, reap

KIB = 1024
ROOMY = replace(SMALL, journal_file_bytes=2048 * KIB, checkpoint_bytes=2048 * KIB, memory_budget=8192 * KIB)
UNLIMITED = LogSettings("a", SAFE, compression="none")
LIMITED = replace(UNLIMITED, retention_bytes=512 * KIB)


def store(harness, kib):
    """Store messages of 8 KiB, apply retention, and return the KiB that the log has kept."""
    for _ in range(kib // 8):
        harness.append("a", bytes(8 * KIB))
    harness.settle()
    harness.checkpoint()
    reap(harness)
    return 8 * len(harness.contents("a"))


@pytest.mark.slow
@pytest.mark.parametrize("stop", [None, "close", "kill"])
@pytest.mark.parametrize("burst_kib", [72, 600])
def test_a_full_log_stays_close_to_its_limit_even_with_short_runs(stop, burst_kib):
    harness = opened(LIMITED, settings=ROOMY)
    store(harness, 512)
    for _ in range(4):
        assert 400 <= store(harness, burst_kib) <= 512
        if stop:
            getattr(harness, stop)()
            harness.reopen()


def test_the_newest_message_stays_even_if_it_exceeds_the_limit():
    harness = opened(replace(UNLIMITED, retention_bytes=64 * KIB), settings=ROOMY)
    for offset in range(2):
        harness.store("a", bytes(100 * KIB))
        harness.checkpoint()
        harness.clock.advance(86_400)
        reap(harness)
        assert list(harness.contents("a")) == [offset]


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["close", "kill"])
def test_a_segment_that_is_already_larger_at_the_start_is_sealed_by_its_age(stop):
    harness = opened(replace(UNLIMITED, flush_bytes=64 * KIB), settings=ROOMY)
    store(harness, 1600)
    getattr(harness, stop)()
    harness.open([LIMITED])
    assert store(harness, 0) == 1600
    assert store(harness, 80) == 1680
    harness.clock.advance(86_400)
    assert 400 <= store(harness, 80) <= 512


def test_a_compacted_log_keeps_a_quiet_topic_while_outdated_values_of_another_exceed_the_limit():
    harness = opened(replace(LIMITED, cleanup="compact"), settings=ROOMY)
    harness.append("a", b"only value", topic=b"quiet")
    store(harness, 1200)
    assert 0 in harness.contents("a")


def with_spared_segment():
    harness = opened(replace(UNLIMITED, flush_bytes=64 * KIB), settings=ROOMY)
    store(harness, 80)
    harness.close()
    harness.open([LIMITED])
    assert store(harness, 1600) == 1680
    return harness


def test_a_raised_limit_still_spares_the_segment():
    harness = with_spared_segment()
    harness.storage.change_logs([replace(LIMITED, retention_bytes=1024 * KIB)])
    assert store(harness, 80) == 1760


def test_a_slightly_lower_limit_announces_all_that_it_deletes_from_a_spared_segment():
    harness = with_spared_segment()
    lowered = replace(LIMITED, retention_bytes=511 * KIB)
    previews = []
    harness.storage.plan_retention([lowered], previews.append, only_new=True)
    harness.settle()
    harness.storage.change_logs([lowered])
    assert 400 <= store(harness, 0) <= 511
    deletion = previews[0]["a"]
    assert (deletion.from_offset, deletion.to_offset) == (0, harness.log("a").log_start_offset)


def test_compaction_that_found_no_space_waits_for_more(caplog):
    harness = opened(replace(UNLIMITED, cleanup="compact", segment_bytes=256 * KIB), settings=ROOMY)
    for number in range(4):
        harness.store("a", bytes(100 * KIB), topic=b"%d" % (number % 3))
        harness.checkpoint()
    leave_free(harness.filesystem, 100 * KIB)
    harness.advance(300, step=5)
    leave_free(harness.filesystem, 120 * KIB)
    harness.advance(300, step=5)
    assert caplog.text.count("maintenance of a log failed") == 1
    leave_free(harness.filesystem, 250 * KIB)
    harness.advance(300, step=5)
    assert list(harness.contents("a")) == [1, 2, 3]
