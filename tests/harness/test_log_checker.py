import re
import time

import pytest

from tests.harness import packets
from tests.harness.log_checker import LogChecker
from tests.harness.log_reader import StoredRecord


@pytest.fixture
def checker() -> LogChecker:
    """A checker that recorded five messages, the first four of them acknowledged."""
    checker = LogChecker("log")
    for number in range(5):
        checker.add_sent("t", b"%d" % number)
        if number < 4:
            checker.add_acked("t", number)
    return checker


def stored(*numbers: int) -> list[StoredRecord]:
    return [StoredRecord(offset, "t", b"%d" % number) for offset, number in enumerate(numbers)]


@pytest.mark.parametrize("numbers", [(0, 1, 2, 3), (0, 1, 2, 3, 4)])
def test_an_unacknowledged_message_may_be_stored_or_not(checker: LogChecker, numbers: tuple[int, ...]) -> None:
    checker.check_after_crash(stored(*numbers), time.monotonic(), None)
    checker.check_whole_log(stored(*numbers), 0)
    assert not checker.result.faults


@pytest.mark.parametrize(
    ("numbers", "fault"),
    [
        ((0, 1, 3), "message 2 of t, .* is lost"),
        ((0, 1, 2, 2, 3), "message 2 of its topic follows message 2"),
        ((0, 2, 1, 3), "message 1 of its topic follows message 2"),
        ((0, 1, 2, 3, 77), "was not sent"),
    ],
)
def test_lost_repeated_reordered_and_unknown_messages_are_faults(
    checker: LogChecker, numbers: tuple[int, ...], fault: str
) -> None:
    checker.check_after_crash(stored(*numbers), time.monotonic(), None)
    assert len(checker.result.faults) == 1
    assert re.search(fault, checker.result.faults[0])


def test_offsets_must_increase(checker: LogChecker) -> None:
    records = [*stored(0, 1, 2), StoredRecord(1, "t", b"3")]
    checker.check_after_crash(records, time.monotonic(), None)
    assert checker.result.faults == ["log: offset 1 follows 2"]


def test_an_offset_that_a_subscriber_received_may_not_be_reused(checker: LogChecker) -> None:
    checker.add_delivered([StoredRecord(4, "t", b"4")])
    checker.check_after_crash(stored(0, 1, 2, 3), time.monotonic(), None)
    checker.add_sent("t", b"new")
    checker.check_after_crash([StoredRecord(4, "t", b"new")], time.monotonic(), None)
    assert checker.result.reused == 1


def test_acknowledged_messages_may_be_lost_only_within_the_window(checker: LogChecker) -> None:
    checker.check_after_crash(stored(0, 1), time.monotonic(), 60)
    assert (checker.result.lost, checker.result.lost_too_early) == (2, 0)


def test_messages_lost_before_the_window_are_faults(checker: LogChecker) -> None:
    checker.check_after_crash(stored(0, 1), time.monotonic() + 60, 30)
    assert checker.result.lost_too_early == 2


def test_a_lost_message_before_one_that_survived_is_a_fault(checker: LogChecker) -> None:
    checker.check_after_crash(stored(0, 2, 3), time.monotonic(), 60)
    assert checker.result.lost_too_early == 1


def test_offsets_without_messages_must_be_reported_as_gaps() -> None:
    checker = LogChecker("log")
    records = [StoredRecord(offset, "t", b"") for offset in (2, 3, 6)]
    checker.check_gaps(records, [(4, 6), (0, 2)], 0)
    assert not checker.result.faults
    checker.check_gaps(records, [(0, 2)], 0)
    assert checker.result.faults == ["log: offsets 4 to 5 hold no messages, and no gap was reported"]


def test_a_log_that_changed_after_its_check_is_a_fault(checker: LogChecker) -> None:
    checker.check_after_crash(stored(0, 1, 2, 3), time.monotonic(), None)
    checker.check_whole_log(stored(0, 1, 2), 0)
    checker.check_whole_log(stored(0, 1, 3, 2), 0)
    assert checker.result.wrong == 2


def test_packets_are_split_correctly_wherever_the_stream_is_cut() -> None:
    whole = packets.publish("a", bytes(200)) + packets.PINGRESP + packets.ack(0x40, 7)
    expected = [(0x30, b"\0\1a" + bytes(200)), (0xD0, b""), (0x40, b"\0\7")]
    for split in range(len(whole)):
        splitter = packets.PacketSplitter()
        assert splitter.feed(whole[:split]) + splitter.feed(whole[split:]) == expected
        assert splitter.pending == 0
