"""Crash the real broker again and again in full traffic, and check each time that every durability mode kept its promise.

    make crash CYCLES=1000          both kinds of crashes; prints one line of figures for each
    python -m tests.crash.campaign kill|power-cut|both CYCLES [SEED]

In each cycle the broker starts and recovers. The campaign reads all logs and checks them. Then publishers and live
subscribers keep the broker busy until a random moment, when it is killed or loses its power. After every fourth crash,
the broker crashes again while it starts. The exit code is 1 if any promise was broken; the first faults are printed.

The commands of mailboxes run beside SAFE messages, and alone after every third cycle: see `command_ledger.py`.
"""

import argparse
import contextlib
import itertools
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import click

from tests.crash.crash_broker import CrashBroker
from tests.crash.gateway import Gateway
from tests.crash.history_ledger import ENTRY, HistoryLedger
from tests.crash.loop_disk import LoopDisk, loop_disk_missing
from tests.crash.persistent_subscriber import PersistentSubscriber
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.command_ledger import ENTRIES, CommandLedger
from tests.harness.fork_server import ForkServer
from tests.harness.log_checker import LogCheckers
from tests.harness.log_reader import LogReader, delivered_records, log_range
from tests.harness.publisher import Publisher
from tests.harness.raw_client import RawClient, close_all
from tests.harness.timing import PATIENCE_S, Stopwatch

__all__ = ["MODES", "Campaign", "KillCampaign", "PowerCutCampaign"]

MODES = ("safe", "balanced", "fast")
# Shorter than the defaults, so that most runs last longer than these windows. A message that is lost too early is then
# noticed.
FLUSH_SECONDS = 0.05
SYNC_SECONDS = 0.15
# On a busy machine, timers, writes, syncs and the publisher's receipt of an acknowledgement are late by up to this.
SLACK_SECONDS = 0.5
MAX_TRAFFIC_SECONDS = 0.4
# Every tenth start runs `python -m highway serve` like a user; the fork server makes all others faster.
REAL_START_EVERY = 10
# About every second crash comes between an acknowledgement and the write or sync that makes the message durable.
MAX_EXTRA_CYCLES = 40
DISK_BYTES = 2 << 30  # the file is sparse

# Checkpoints, new journal files and retention must happen often enough for a crash to interrupt them.
STORAGE = {
    "checkpoint_interval": "200ms",
    "checkpoint_bytes": "2MiB",
    "journal_file_bytes": "1MiB",
    "reaper_interval": "300ms",
}

# The modes with traffic in a cycle. Every sync for a SAFE message also makes the others durable, so some run alone.
MIXES = (
    (*MODES, "gateway"),
    (*MODES, "gateway"),
    ("balanced", "fast"),
    ("balanced",),
    ("fast",),
    ("safe",),
    ("gateway",),
    ("gateway",),
)

_serial = itertools.count()


def _topics() -> list[dict[str, str]]:
    windows = {"flush_interval": f"{FLUSH_SECONDS * 1000:.0f}ms", "sync_interval": f"{SYNC_SECONDS * 1000:.0f}ms"}
    # Small segments and frames, so that crashes interrupt their creation too.
    sizes = {"segment_bytes": "128KiB", "flush_bytes": "32KiB", "retention_bytes": "4MiB"}
    return [{"topic": f"{mode}/#", "log": mode, "durability": mode.upper(), **windows, **sizes} for mode in MODES]


class Campaign:
    """Runs the cycles. Each subclass implements one kind of crash."""

    kind = ""
    windows: dict[str, float | None]
    at_risk: tuple[str, ...] = ()  # the modes that may lose messages in such a crash
    has_history = False  # whether there is an entry with `history`, too
    has_mailboxes = False

    def __init__(
        self, directory: Path, seed: int, *, data: Path | None = None, storage: dict[str, str] | None = None
    ) -> None:
        self.random = random.Random(seed)
        self.checkers = LogCheckers(*MODES)
        self.broker = CrashBroker(
            directory,
            data=data,
            topics=_topics() + ([ENTRY] if self.has_history else []) + (ENTRIES if self.has_mailboxes else []),
            storage={**STORAGE, **(storage or {})},
        )
        self.mix: tuple[str, ...] = ()  # the modes with traffic in this cycle
        self.subscribers = [PersistentSubscriber("safe/#", qos) for qos in (1, 2)]
        # Exact and narrow filters are served through the topic index.
        self.subscribers += [
            PersistentSubscriber("safe/a", 2),
            PersistentSubscriber("safe/+/rare", 1),
            PersistentSubscriber("safe/1/rare", 1, sleeps=True),
            PersistentSubscriber("safe/2/#", 2, sleeps=True),
        ]
        self.gateway = Gateway("safe/gateway", window=self.random.choice((1, 4)))
        self.checkers["safe"].unchecked_topics.add(self.gateway.topic)
        self.history = HistoryLedger()
        self.commands = CommandLedger([self.broker], seed)
        self.cycles = 0
        self.crashed_at = 0.0
        self._waited_s = 0.0  # how long the broker had no processor before that
        self.crashes_while_starting = 0
        self.torn_tails = 0  # recoveries that truncated a torn write

    def close(self) -> None:
        if self.broker.process is not None:
            self.broker.kill()
        self.commands.stop()

    def crash(self) -> None:
        """Crash the broker."""
        raise NotImplementedError

    def run(self, cycles: int, progress: Callable[[int], None] = lambda _: None) -> None:
        """Run the cycles, check the logs after the last crash, and compare the whole logs with all checks."""
        for number in range(cycles):
            self._start(number)
            self._check_logs()
            self._run_traffic_and_crash(self.random.choice(MIXES))
            self.cycles += 1
            if self.has_mailboxes and number % 3 == 2:
                self._run_extra_cycle(("commands",))
            if number % 4 == 3:
                self._crash_while_starting()
            progress(number + 1)
        self._start(1)
        self._check_logs()
        for mode in self.at_risk:
            self._run_until_lost(mode)
        if self.has_mailboxes:
            self.commands.finish()
        self._check_whole_logs()
        self.broker.kill()
        if self.has_history:
            self.history.check(self.broker.data)

    def _run_extra_cycle(self, mix: tuple[str, ...]) -> None:
        self._start(1)
        self._check_logs()
        self._run_traffic_and_crash(mix)
        self.cycles += 1

    def _run_until_lost(self, mode: str) -> None:
        """Repeat cycles until a crash lost messages of this mode. Otherwise the campaign would prove nothing about it."""
        for _ in range(MAX_EXTRA_CYCLES):
            if self.checkers[mode].result.lost:
                return
            self._run_traffic_and_crash((mode,))
            self.cycles += 1
            self._start(1)
            self._check_logs()

    def _start(self, number: int) -> None:
        self.broker.fork_server = None if number % REAL_START_EVERY == 0 else BrokerProcess.fork_server
        self.broker.start()
        self.torn_tails += bool(self.broker.lines("recovery: .* torn bytes cut"))
        self.broker.stderr.clear()

    def _crash_while_starting(self) -> None:
        """Crash the broker during its recovery, from which the next start must recover as well."""
        self.broker.fork_server = BrokerProcess.fork_server
        self.broker.spawn()
        assert self.broker.process is not None
        with contextlib.suppress(subprocess.TimeoutExpired):
            code = self.broker.process.wait(self.random.uniform(0.0, 0.12))
            raise AssertionError(f"the broker exited with {code}:\n" + "\n".join(self.broker.stderr[-30:]))
        self.crash()
        self.crashes_while_starting += 1

    def _check_logs(self) -> None:
        if self.has_mailboxes:
            self.commands.check()
        for subscriber in self.subscribers:
            subscriber.connect(self.broker.port)
        for mode, checker in self.checkers.items():
            with LogReader(self.broker.port, f"{mode}/#", checker.next_offset) as reader:
                records = list(reader)
            assert reader.end_marker is not None
            checker.check_gaps([*records, reader.end_marker], reader.gaps, checker.next_offset)
            window = self.windows[mode]
            checker.check_after_crash(records, self.crashed_at, None if window is None else window + self._waited_s)
            if mode == "safe":
                for subscriber in self.subscribers:
                    subscriber.check(records, reader.end_marker, checker)
                self.gateway.check(records, checker)
            # The next check finds this marker among the records.
            number = checker.add_sent(reader.end_marker.topic, reader.end_marker.payload)
            checker.add_acked(reader.end_marker.topic, number)
        close_all()

    def _check_whole_logs(self) -> None:
        for mode, checker in self.checkers.items():
            log_start = log_range(self.broker.port, f"{mode}/x")["log_start_offset"]
            with LogReader(self.broker.port, f"{mode}/#", log_start) as reader:
                checker.check_whole_log(reader, log_start)
        close_all()

    def _run_traffic_and_crash(self, mix: tuple[str, ...]) -> None:
        watchers = {mode: RawClient.connected(self.broker.port, f"watcher-{next(_serial)}") for mode in MODES}
        for mode, watcher in watchers.items():
            assert watcher.subscribe((f"$log/latest/+/{mode}/#", 0)) == [0]
        awake = [subscriber for subscriber in self.subscribers if not subscriber.sleeps]
        for subscriber in awake:
            subscriber.connect(self.broker.port)
        self.mix = mix
        publishers = self.publishers()
        if "gateway" in self.mix:
            self.gateway.connect(self.broker.port)
        self.before_traffic()  # the broker may exit from here on
        if self.has_mailboxes and {"safe", "commands"} & set(mix):
            self.commands.start()
            self.commands.wait_for_progress()
        for publisher in publishers:
            publisher.start()
        if "gateway" in self.mix:
            self.gateway.start()
        assert self.broker.process is not None
        stopwatch = Stopwatch(self.broker.process.pid)
        self.until_crash(publishers)
        self._waited_s = stopwatch.waited_s()
        self.crashed_at = time.monotonic()
        self.crash()
        self.commands.stop()
        for publisher in publishers:
            publisher.finish()
        for subscriber in awake:
            subscriber.disconnected()
        self.gateway.disconnected()
        for mode, watcher in watchers.items():
            self.checkers[mode].add_delivered(delivered_records(watcher))
        close_all()

    def publishers(self) -> list[Publisher]:
        """Return the publishers of one cycle, each with its own topic."""
        window = self.random.choice((1, 8, 32))
        busy = [self.publisher(f"{mode}/{half}", window) for mode in MODES if mode in self.mix for half in ("a", "b")]
        rare_topics = ("safe/1/rare", "safe/2/rare") if "safe" in self.mix else ()
        rare = [
            Publisher(self.broker.port, topic, self.checkers, window=1, limit=self.random.choice((1, 3, 30)))
            for topic in rare_topics
        ]
        if self.has_history and "safe" in self.mix:
            busy.append(Publisher(self.broker.port, f"history/{self.cycles % 3}", self.history, window=window))
        return busy + rare

    def before_traffic(self) -> None:
        """Prepare the running broker before the traffic starts. Most campaigns need no preparation."""

    def until_crash(self, publishers: list[Publisher]) -> None:
        """Return at a random moment, which is when the broker crashes."""
        duration = self.random.uniform(0.0, MAX_TRAFFIC_SECONDS)
        began = time.monotonic()
        wait_until(
            lambda: time.monotonic() - began >= duration and all(publisher.acked for publisher in publishers),
            what="traffic",
        )
        if time.monotonic() - began > SLACK_SECONDS:
            # The machine or its disk stood still. A crash right now would count that time against the windows.
            time.sleep(MAX_TRAFFIC_SECONDS)

    def publisher(self, topic: str, window: int) -> Publisher:
        size = self.random.choice((40, 40, 400, 5000))
        return Publisher(self.broker.port, topic, self.checkers, window=window, size=size)

    def line(self) -> str:
        """Return all figures in one line."""
        results = [checker.result for checker in self.checkers.values()]
        lost = ", ".join(f"{self.checkers[mode].result.lost} {mode.upper()}{self._window_text(mode)}" for mode in MODES)
        return (
            f"{self.kind}: {self.cycles} cycles and {self.crashes_while_starting} crashes while starting, "
            f"{self.torn_tails} torn tails, "
            f"{sum(result.acked for result in results) + self.gateway.received} acked, lost {lost}, "
            f"{sum(result.lost_too_early for result in results)} lost against a promise, "
            f"{sum(result.wrong for result in results)} wrong, "
            f"{sum(result.reused for result in results)} reused offsets, "
            f"{self.history.in_blocks} readings in the history, "
            f"{self.commands.line()}, "
            f"longest recovery {self.broker.longest_start:.2f} s"
        )

    def _window_text(self, mode: str) -> str:
        window, result = self.windows[mode], self.checkers[mode].result
        if window is None:
            return ""
        return f" (oldest {max(0.0, result.longest_window):.2f} s of {window - SLACK_SECONDS:.2f})"

    @property
    def faults(self) -> list[str]:
        """The descriptions of the first faults in each log."""
        in_logs = [fault for checker in self.checkers.values() for fault in checker.result.faults]
        return in_logs + self.history.faults + self.commands.faults


class KillCampaign(Campaign):
    """Crashes the broker with `kill -9`."""

    kind = "kill -9"
    windows = {"safe": None, "balanced": None, "fast": FLUSH_SECONDS + SLACK_SECONDS}  # noqa: RUF012
    at_risk = ("fast",)
    has_history = has_mailboxes = True

    def crash(self) -> None:
        self.broker.kill()


class PowerCutCampaign(Campaign):
    """Cuts the power of the file system that holds the data directory."""

    kind = "power cut"
    windows = {  # noqa: RUF012
        "safe": None,
        "balanced": SYNC_SECONDS + SLACK_SECONDS,
        "fast": FLUSH_SECONDS + SYNC_SECONDS + SLACK_SECONDS,
    }
    at_risk = ("balanced", "fast")
    has_history = has_mailboxes = True

    def __init__(self, directory: Path, seed: int, disk: LoopDisk) -> None:
        super().__init__(directory, seed, data=disk.mount_point / "data")
        self.disk = disk

    def crash(self) -> None:
        assert self.broker.process is not None
        self.disk.cut(self.broker.process.pid, self.random)
        self.broker.wait(PATIENCE_S)
        self.disk.restore()


def run_campaign(kind: str, cycles: int, seed: int, progress: Callable[[int], None] = lambda _: None) -> Campaign:
    """Run one campaign in a temporary directory and return it with its figures."""
    with tempfile.TemporaryDirectory(prefix="highway-crash-") as name, contextlib.ExitStack() as stack:
        directory = Path(name)
        campaign: Campaign
        if kind == "kill":
            campaign = KillCampaign(directory, seed)
        else:
            campaign = PowerCutCampaign(directory, seed, stack.enter_context(LoopDisk(directory, DISK_BYTES)))
        stack.callback(campaign.close)
        campaign.run(cycles, progress)
        return campaign


def main() -> int:
    """Run the campaigns; return 1 if a promise was broken or a campaign can't run here."""
    parser = argparse.ArgumentParser(prog="python -m tests.crash.campaign")
    parser.add_argument("kind", choices=("kill", "power-cut", "both"))
    parser.add_argument("cycles", type=int)
    parser.add_argument("seed", type=int, nargs="?", default=random.randrange(2**32))
    arguments = parser.parse_args()
    kinds = ("kill", "power-cut") if arguments.kind == "both" else (arguments.kind,)
    with ForkServer() as BrokerProcess.fork_server:
        return max(_run_and_report(kind, arguments.cycles, arguments.seed) for kind in kinds)


def _run_and_report(kind: str, cycles: int, seed: int) -> int:
    reason = loop_disk_missing() if kind == "power-cut" else ""
    if reason:
        click.echo(f"{PowerCutCampaign.kind}: not possible here: {reason}")
        return 1

    def progress(done: int) -> None:
        if sys.stderr.isatty():
            click.echo(f"\r{kind}: {done} of {cycles}\r", err=True, nl=False)

    campaign = run_campaign(kind, cycles, seed, progress)
    click.echo(f"{campaign.line()}, seed {seed}")
    for fault in campaign.faults:
        click.echo(f"  {fault}", err=True)
    return 1 if campaign.faults else 0


if __name__ == "__main__":
    sys.exit(main())
