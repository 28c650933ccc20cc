"""The event loop waits briefly for the write of its turn, and never for the disk."""

import errno
import threading
from collections.abc import Callable
from dataclasses import replace
from queue import SimpleQueue
from typing import Any

import pytest

from highway.errors import DiskFailedError, DiskFullError
from highway.storage import Durability, LogSettings, Storage
from highway.storage.disk.pool import CallbackQueue
from highway.storage.journal.turn_writer import PAUSE_S, SMALL_FRAME_BYTES
from tests.harness.scheduler import ManualScheduler
from tests.storage.harness import SMALL, StorageHarness

PATIENCE_S = 60


class Loop(ManualScheduler):
    """An event loop that the test runs. What other threads post waits for `run_until`."""

    def __init__(self, clock: Any) -> None:
        super().__init__(clock)
        self.posted: SimpleQueue[Callable[[], None]] = SimpleQueue()

    def call_soon_threadsafe(self, callback: Callable[[], None]) -> None:
        self.posted.put(callback)

    def turn(self) -> None:
        while self.soon:
            callback, args = self.soon.popleft()
            callback(*args)

    def run_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self.posted.get(timeout=PATIENCE_S)()
            self.turn()


class TurnHarness(StorageHarness):
    """Without threads, the journal answers at once if the event loop waits for it, and otherwise in `settle`."""

    def __init__(self, *, threads: bool = False) -> None:
        super().__init__(settings=replace(SMALL, journal_file_bytes=4 * SMALL_FRAME_BYTES))
        self.loop = Loop(self.clock)
        options = {"clock": self.clock, "filesystem": self.filesystem, "settings": self.settings, "threads": threads}
        self.storage = Storage.open(
            self.directory, [LogSettings("a")], scheduler=self.loop, call_soon=self.loop.call_soon, **options
        )
        synced = self.publish(b"reserves offsets", Durability.SAFE)
        if not threads:
            self.settle()
        self.loop.run_until(lambda: synced)

    def publish(self, payload: bytes = b"reading", stage: Durability = Durability.BALANCED) -> list[object]:
        """Append a message and end the turn; return the list that gets its acknowledgement."""
        answers: list[object] = []
        self.append("a", payload)
        self.storage.after(stage, answers.append)
        self.loop.turn()
        return answers


def test_a_frozen_disk_holds_up_only_the_acknowledgements(monkeypatch: pytest.MonkeyPatch) -> None:
    harness, thawed = TurnHarness(threads=True), threading.Event()
    write = harness.filesystem.pwritev

    def write_when_thawed(*arguments: Any) -> None:
        assert threading.current_thread() is not threading.main_thread(), "the event loop would hang"
        thawed.wait()
        write(*arguments)

    monkeypatch.setattr(harness.filesystem, "pwritev", write_when_thawed)
    try:
        first = harness.publish()
        harness.clock.advance(PAUSE_S)
        second = harness.publish()
        assert first == second == []
        thawed.set()
        harness.loop.run_until(lambda: second)
        assert first == second == [None]
    finally:
        thawed.set()
        harness.storage.close()


def test_an_awaited_answer_needs_no_turn_of_its_own_but_a_late_one_gets_it() -> None:
    loop, answers = Loop(None), []
    mailbox = CallbackQueue(loop, inline=False)
    thread = threading.Thread(target=mailbox.post, args=(answers.append, "awaited"))
    assert mailbox.ask(lambda: (thread.start(), thread.join()), PATIENCE_S)
    assert not mailbox.ask(lambda: None, 0)
    assert (answers, loop.posted.qsize()) == (["awaited"], 0)
    mailbox.post(answers.append, "late")
    loop.run_until(lambda: "late" in answers)


def test_the_messages_of_a_turn_are_one_frame_that_survives_a_kill() -> None:
    harness = TurnHarness()
    commits = harness.storage._committer.commits
    harness.append("a", b"first")
    assert harness.publish(b"second") == [None]
    assert harness.storage._committer.commits == commits + 1
    after = StorageHarness(harness.filesystem.kill(), harness.settings)
    after.open(["a"])
    assert [after.fetch("a", offset)[5] for offset in (1, 2)] == [b"first", b"second"]


@pytest.mark.parametrize(("size", "stage"), [(SMALL_FRAME_BYTES + 1, Durability.BALANCED), (1, Durability.SAFE)])
def test_the_loop_waits_for_no_large_frame_and_no_sync(size: int, stage: Durability) -> None:
    harness = TurnHarness()
    answers = harness.publish(bytes(size), stage)
    assert answers == []
    harness.settle()
    assert answers == [None]


def test_after_a_wait_in_vain_the_loop_does_not_wait_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = TurnHarness()
    with monkeypatch.context() as patch:
        patch.setattr(harness.storage._committer.writer, "_wait_for_write", lambda _: False)
        assert harness.publish() == []
    assert harness.publish() == []
    harness.clock.advance(PAUSE_S)
    assert harness.publish() == [None]


@pytest.mark.parametrize(
    ("error", "fault"),
    [(OSError(errno.ENOSPC, "full"), DiskFullError), (OSError(errno.EIO, "broken"), DiskFailedError)],
)
def test_a_failed_write_acknowledges_nothing(monkeypatch: pytest.MonkeyPatch, error: OSError, fault: type) -> None:
    def fail(*_: object) -> None:
        raise error

    harness = TurnHarness()
    monkeypatch.setattr(harness.filesystem, "pwritev", fail)
    assert [type(answer) for answer in harness.publish()] == [fault]
    assert harness.log("a").high_watermark == 1


def test_a_close_writes_what_waited_for_the_next_turn() -> None:
    harness = TurnHarness()
    harness.append("a", b"last")
    harness.storage.close()
    harness.loop.turn()
    harness.open(["a"])
    assert harness.fetch("a", 1)[5] == b"last"


def test_segments_are_read_while_all_writes_hang() -> None:
    harness, thawed, found = TurnHarness(threads=True), threading.Event(), []
    try:
        for _ in range(10):
            harness.storage._core.pool.submit(thawed.wait)
        harness.log("a").offset_at(0, found.append)
        harness.loop.run_until(lambda: found)
        assert found == [0]
    finally:
        thawed.set()
        harness.storage.close()
