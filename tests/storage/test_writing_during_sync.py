"""What happens between the start and the end of a sync of the journal."""

import random
import threading
from queue import SimpleQueue

import pytest

from highway.errors import DiskFailedError
from highway.storage import BALANCED, SAFE, LogSettings, Storage
from tests.harness.broker_process import wait_until
from tests.harness.timing import PATIENCE_S
from tests.storage.harness import SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure


class Site(StorageHarness):
    def __init__(self, **readings):
        super().__init__()
        self.open([LogSettings("readings", **readings), LogSettings("commands", SAFE, sync_interval_ms=60_000)])
        self.store("readings", b"first")  # reserves offsets
        self.journal = self.storage._journal

    def publish(self, name="readings", payload=b"21.5"):
        """Append a message, and give the stand-in a turn; return the list that gets the acknowledgement."""
        answers = []
        self.append(name, payload)
        self.storage.after(self.log(name).acknowledge_at, answers.append)
        self.journal.write_during_sync()
        return answers

    def sync_a_command(self, meanwhile, payload=b"open"):
        """Call `meanwhile` during the sync of a SAFE message, and return its result."""
        results = []
        self.command = self.publish("commands", payload)

        def hook(_path):
            self.filesystem.during_sync = None
            results.append(meanwhile())

        self.filesystem.during_sync = hook
        self.journal.run_once()
        return results[0]


def test_a_reading_is_acknowledged_during_the_sync_of_a_command_and_survives_a_kill():
    site = Site()
    reading, command, site.filesystem = site.sync_a_command(
        lambda: (site.publish()[:], site.command[:], site.filesystem.kill())
    )
    assert (reading, command, site.command) == ([None], [], [None])
    site.reopen()
    assert site.contents("readings") == {0: b"first", 1: b"21.5"}


def test_a_sync_covers_only_the_frames_before_it():
    site = Site()
    later, _ = site.sync_a_command(lambda: (site.publish("commands", b"close"), site.publish()))
    assert (site.command, later) == ([None], [])
    assert site.log("readings").recovery_point == 1
    site.settle()
    assert later == [None]


@pytest.mark.slow
def test_a_power_cut_during_or_after_the_sync_is_no_damage():
    site, rng = Site(), random.Random(1)

    def publish_and_cut():
        site.publish(payload=bytes(5000))
        site.publish()
        if site.command:  # the sync has ended, so the journal thread writes
            site.settle()
        return [*dict(site.filesystem.crash_states(rng)).values(), site.filesystem.crash(Crash.TORN_BLOCKS)]

    during, after = site.sync_a_command(publish_and_cut), publish_and_cut()
    for site.filesystem in during + after:
        assert not site.reopen().report.damaged
        assert site.contents("readings")[0] == b"first"
        assert site.filesystem in during or site.contents("commands") == {0: b"open"}


def test_a_sync_that_fails_after_further_writes_acknowledges_nothing_more():
    site = Site()
    site.filesystem.fail(1, Failure.EIO, kinds={"fdatasync"})
    later, _ = site.sync_a_command(lambda: (site.publish("commands"), site.publish()))
    assert [type(error) for error in site.command + later] == [DiskFailedError] * 2
    site.kill()
    assert not site.reopen().report.damaged
    assert site.contents("readings") == {0: b"first"}
    assert site.log("readings").log_end_offset > 1, "a reader has seen offset 1"


def test_a_write_that_fails_during_a_sync_stops_the_journal():
    site = Site()
    reading = site.sync_a_command(lambda: site.filesystem.fail(1, Failure.EIO) or site.publish())
    assert [type(error) for error in site.command + reading] == [DiskFailedError] * 2


@pytest.mark.parametrize(("sync_interval_ms", "limit_s"), [(200, 0.2), (10_000, 1)])
def test_writing_pauses_when_the_sync_takes_too_long(sync_interval_ms, limit_s):
    site = Site(sync_interval_ms=sync_interval_ms)
    early, late = site.sync_a_command(lambda: [site.clock.advance(0.6 * limit_s) or site.publish() for _ in range(2)])
    assert (early, late) == ([None], [])
    site.settle()
    assert late == [None]


def test_writing_pauses_at_sync_bytes():
    site = Site(sync_bytes=5000)
    early, late, unsynced_bytes = site.sync_a_command(
        lambda: (site.publish(payload=bytes(3000)), site.publish(), site.storage.unsynced_bytes), bytes(3000)
    )
    assert (early, late) == ([None], [])
    assert unsynced_bytes > 6000
    site.settle()
    assert late == [None]


def test_sync_bytes_that_are_written_during_a_sync_are_synced_next():
    site = Site(sync_bytes=5000)
    site.sync_a_command(lambda: site.publish(payload=bytes(6000)))
    assert site.log("readings").recovery_point == 2


def test_the_next_file_waits_for_the_sync():
    site, large = Site(), bytes(SMALL.journal_file_bytes - 5000)
    assert site.sync_a_command(lambda: [site.publish(payload=large), site.publish()]) == [[], []]
    site.settle()
    site.kill()
    site.reopen()
    assert site.contents("readings") == {0: b"first", 1: large, 2: b"21.5"}


def test_each_frame_has_a_commit():
    site = Site()
    site.sync_a_command(site.publish)
    committer = site.storage._committer
    (_, command_frame), (_, reading_frame) = map(committer.frame_of, (committer.synced, committer.written))
    assert reading_frame == command_frame + 1


def test_a_request_that_stores_nothing_does_not_wait_for_the_sync():
    site, answers = Site(), []

    def repeat_a_subscription():
        site.storage.after(BALANCED, answers.append)
        site.journal.write_during_sync()
        return answers[:]

    assert site.sync_a_command(repeat_a_subscription) == [None]


class ThreadedSite(StorageHarness):
    """A storage with its real threads, in the middle of a sync that lasts until `may_finish` is set."""

    def __init__(self):
        super().__init__()
        self.posted, self.may_finish, has_begun = SimpleQueue(), threading.Event(), threading.Event()
        self.scheduler.call_soon_threadsafe = self.posted.put
        options = {"scheduler": self.scheduler, "clock": self.clock, "filesystem": self.filesystem, "settings": SMALL}
        self.storage = Storage.open(self.directory, [], **options)
        self.result_of(self.put(SAFE))

        def hang(_path):
            if threading.current_thread().name == "highway-journal":
                has_begun.set()
                assert self.may_finish.wait(PATIENCE_S)
                if self.error:
                    raise self.error

        self.filesystem.during_sync, self.error = hang, None
        self.command = self.put(SAFE)
        assert has_begun.wait(PATIENCE_S)

    def put(self, durability):
        answers = []
        self.storage.put([(b"key", b"value")], durability)
        self.storage.after(durability, answers.append)
        return answers

    def result_of(self, answers):
        while not answers:
            self.posted.get(timeout=PATIENCE_S)()
        return answers[0]

    def pass_time(self, seconds):
        self.clock.advance(seconds)
        self.scheduler.run_due()
        return self.storage.is_stalled, self.storage.outage


@pytest.fixture
def syncing():
    site = ThreadedSite()
    yield site
    site.may_finish.set()
    site.close()


def test_the_stand_in_writes_but_does_not_feed_the_watchdog(syncing):
    pulse = syncing.storage.pulse()
    assert syncing.result_of(syncing.put(BALANCED)) is None
    assert not syncing.command
    assert syncing.storage.pulse() == pulse


def test_a_write_that_ends_after_the_failed_sync_is_not_acknowledged(syncing):
    write = syncing.filesystem.pwritev

    def write_until_the_sync_fails(*arguments):
        syncing.may_finish.set()
        wait_until(lambda: syncing.storage._journal._failed)
        write(*arguments)

    syncing.error = DiskFailedError("the disk reads back other bytes than were written")
    syncing.filesystem.pwritev = write_until_the_sync_fails
    assert syncing.result_of(syncing.put(BALANCED)) is syncing.error


def test_a_stall_becomes_an_outage_after_ten_seconds(syncing, caplog):
    assert syncing.pass_time(0.9) == (False, "")
    assert syncing.pass_time(0.2) == syncing.pass_time(8) == (True, "")
    assert "disk" not in caplog.text
    assert syncing.pass_time(2) == (True, "the disk of /data/highway has not responded for 11 s")
    syncing.pass_time(2)
    assert caplog.text.count("has not responded") == 1
    syncing.may_finish.set()
    wait_until(lambda: syncing.storage._journal.busy_since is None)
    syncing.pass_time(2)
    assert "responds again after 15 s" in caplog.text
