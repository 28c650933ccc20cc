"""strace makes an fdatasync of the real broker fail.

If all logs share the file, the broker must acknowledge nothing afterwards and exit with 74. Otherwise its log must stop.
"""

import contextlib
import re
import subprocess
from pathlib import Path

import pytest

from highway.server.daemon import EXIT_DISK_FAILED
from tests.crash.campaign import FLUSH_SECONDS, SLACK_SECONDS, Campaign
from tests.crash.strace import attached, needs_strace
from tests.harness.broker_process import wait_until
from tests.harness.publisher import Publisher, publish_all
from tests.harness.timing import PATIENCE_S

FAILURES = 5

ONLY_THE_JOURNAL_SYNCS = {"checkpoint_interval": "1h", "reaper_interval": "1h", "checkpoint_bytes": "1GiB"}
PUBACK_WRITTEN = re.compile(r'\bwrite\(\d+<[^>]*>, "@\\2')
LOG_OF_FILE = re.compile(r"/logs/(\w+)-\w+/")
SHARED = ""  # instead of the name of a log


pytestmark = needs_strace


class FailingSyncCampaign(Campaign):
    """In the n-th cycle, the n-th fdatasync of a thread fails. strace counts the calls of each thread separately."""

    kind = "failing sync"
    windows = {"safe": None, "balanced": None, "fast": FLUSH_SECONDS + SLACK_SECONDS}  # noqa: RUF012

    def __init__(self, directory: Path, *, storage: dict[str, str]) -> None:
        super().__init__(directory, seed=0, storage=storage)
        self.trace = directory / "trace"
        self.nth = 0
        self.pubacks_after: list[int] = []
        self._strace: subprocess.Popen[bytes] | None = None
        self._tracing = contextlib.ExitStack()
        self.exits = 0

    def close(self) -> None:
        with self._tracing:
            super().close()

    def before_traffic(self) -> None:
        self.nth += 1
        assert self.broker.process is not None
        tracing = attached(self.broker.process.pid, "-y", *self.injection(), output=self.trace)
        self._strace = self._tracing.enter_context(tracing)

    def injection(self) -> list[str]:
        return ["-e", "trace=fdatasync,write", "-e", f"inject=fdatasync:error=EIO:when={self.nth}"]

    def until_crash(self, publishers: list[Publisher]) -> None:
        del publishers  # they publish until the broker exits

    def crash(self) -> None:
        """Check the outcome that belongs to the file. Which thread has its n-th sync first is a matter of chance."""
        wait_until(self._has_outcome, every=0.05, what="a failed sync that stops its log or all")
        if SHARED in failed_logs(self._calls()):
            assert self.broker.wait(PATIENCE_S) == EXIT_DISK_FAILED
            self.exits += 1
        else:
            self.broker.kill()
        assert (self.broker.data / "POISON").exists()
        assert self._strace is not None
        self._strace.wait(PATIENCE_S)
        self.pubacks_after.append(pubacks_after_failure(self._calls()))

    def _calls(self) -> list[str]:
        return self.trace.read_text(encoding="utf-8", errors="replace").splitlines()

    def _has_outcome(self) -> bool:
        failed = failed_logs(self._calls())
        if SHARED in failed:
            return True
        return bool(failed) and all(self.broker.lines(f"log {name} is stopped") for name in failed)

    def _crash_while_starting(self) -> None:
        """Do nothing: this campaign tests no crashes during the start."""


def failed_logs(calls: list[str]) -> set[str]:
    """Return the logs with a failed sync, and SHARED for other files. A call and its result may be on different lines."""
    syncing: dict[str, str] = {}  # by thread
    failed = set()
    for call in calls:
        thread = call.partition(" ")[0]
        if "fdatasync(" in call:
            found = LOG_OF_FILE.search(call)
            syncing[thread] = found[1] if found else SHARED
        if "(INJECTED)" in call:
            failed.add(syncing[thread])
    return failed


def pubacks_after_failure(calls: list[str]) -> int:
    """Count the PUBACKs after a failed journal sync, except one that an earlier, successful sync may have covered.

    The journal thread is the one whose syncs come right before PUBACKs. A failed sync of another thread may end the
    broker too, but PUBACKs for messages that are already synced may follow it.
    """
    syncing: list[str] = []
    latest = ""
    for call in calls:
        if "fdatasync" in call:
            latest = call.split()[0]
        elif PUBACK_WRITTEN.search(call):
            syncing.append(latest)
    if not syncing:
        return 0
    journal = max(set(syncing), key=syncing.count)
    failed = [place for place, call in enumerate(calls) if "(INJECTED)" in call and call.split()[0] == journal]
    if not failed:
        return 0
    # Timers and subscribers also cause syncs. Such a sync can fail before the PUBACK for the previous one is written.
    owed = 0
    for call in calls[: failed[0]]:
        if PUBACK_WRITTEN.search(call):
            owed = 0
        elif "fdatasync" in call and call.split()[0] == journal and call.endswith("= 0"):
            owed = 1
    return max(0, sum(1 for call in calls[failed[0] :] if PUBACK_WRITTEN.search(call)) - owed)


def test_nothing_is_acknowledged_after_a_failed_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The n-th sync of the journal fails, for n = 1 to 5.

    The publisher waits for each PUBACK, so each PUBACK needs a successful sync since the previous PUBACK.
    """
    with contextlib.closing(FailingSyncCampaign(tmp_path, storage=ONLY_THE_JOURNAL_SYNCS)) as campaign:
        monkeypatch.setattr("tests.crash.campaign.MIXES", [("safe",)])
        monkeypatch.setattr(campaign, "publishers", lambda: [campaign.publisher("safe/a", window=1)])
        campaign.run(FAILURES)
        assert campaign.exits == FAILURES
        assert campaign.pubacks_after == [0] * FAILURES
        assert not campaign.faults, campaign.faults
        assert campaign.checkers["safe"].result.acked > FAILURES


def test_a_failed_checkpoint_loses_no_messages(tmp_path: Path) -> None:
    """Here the syncs of segments, new journal files and checkpoints fail, too."""
    with contextlib.closing(FailingSyncCampaign(tmp_path, storage={"checkpoint_interval": "100ms"})) as campaign:
        campaign.run(8)
        assert not campaign.faults, campaign.faults


class FailingSegmentCampaign(FailingSyncCampaign):
    """Only the syncs of the first segment of the log `fast` fail."""

    def injection(self) -> list[str]:
        wait_until(lambda: any(self.broker.data.glob("logs/fast-*/*.log")), what="a segment")
        (segment,) = self.broker.data.glob("logs/fast-*/*.log")
        return ["-P", str(segment), "-e", "trace=fdatasync", "-e", "inject=fdatasync:error=EIO"]

    def until_crash(self, publishers: list[Publisher]) -> None:
        for publisher in publishers:
            publisher.finish()  # the broker refuses it
        publish_all(self.broker.port, "another/log", [b"accepted"])


def test_a_failed_sync_of_a_segment_stops_only_its_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.crash.campaign.MIXES", [("fast",)])
    with contextlib.closing(FailingSegmentCampaign(tmp_path, storage={"checkpoint_interval": "100ms"})) as campaign:
        campaign.run(1)
        assert campaign.exits == 0
        assert not campaign.faults, campaign.faults
