"""The order of a `WaitingLine`."""

import pytest

from highway.foundations.waiting_line import WaitingLine
from tests.harness.clock import ManualClock


def line_of(requests, clock):
    line = WaitingLine(clock.monotonic)
    for request in requests:
        line.join(request)
    return line


def drain(line):
    return "".join(line.pop() for _ in range(len(line)))


@pytest.mark.parametrize(("waited_s", "order"), [(0, "abcdefghi"), (0.49, "abcdefghi"), (0.51, "ihgafedbc")])
def test_after_half_a_second_three_turns_of_four_go_to_the_newest(waited_s, order):
    clock = ManualClock()
    line = line_of("abcdefghi", clock)
    clock.advance(waited_s)
    assert drain(line) == order


def test_the_order_of_arrival_returns_when_the_old_requests_have_left():
    clock = ManualClock()
    line = line_of("a", clock)
    clock.advance(1)
    for request in "bcde":
        line.join(request)
    assert line.pop() == "e"
    line.leave("a")
    assert drain(line) == "bcd"


def test_leaving_twice_or_after_the_turn_changes_nothing():
    line = line_of("abc", ManualClock())
    for request in (line.pop(), "b", "b"):
        line.leave(request)
    assert drain(line) == "c"


def test_endless_newcomers_do_not_starve_the_oldest():
    clock = ManualClock()
    line = line_of("abcde", clock)
    clock.advance(1)
    served = []
    for newcomer in range(20):
        line.join(newcomer)
        served.append(line.pop())
    assert served[3::4] == list("abcde")
