"""Timeouts that share the timers of the event loop."""

from functools import partial

import pytest

from highway.server.network.deadlines import TICK_S, Deadlines
from tests.harness.clock import ManualClock
from tests.server.manual_loop import Loop


@pytest.fixture
def loop():
    return Loop(ManualClock())


def running_timers(loop):
    return sum(not timer.cancelled for timer in loop.timers)


@pytest.mark.parametrize("delay_s", [0.01, 0.049, 0.05, 1.0, 98_302.5])
def test_a_deadline_is_never_early_and_at_most_one_tick_late(loop, delay_s):
    reached = []
    Deadlines(loop).set_in("a", delay_s, partial(reached.append, "a"))
    loop.advance(delay_s - 0.001)
    assert reached == []
    loop.advance(TICK_S + 0.002)
    assert reached == ["a"]


def test_deadlines_share_a_timer_and_leave_none_behind(loop):
    deadlines = Deadlines(loop)
    for owner in range(100):
        deadlines.set_in(owner, 10, pytest.fail)
    assert running_timers(loop) == 1
    for owner in range(100):
        deadlines.set_in(owner, 20 + owner, pytest.fail)
    assert running_timers(loop) == 100
    for owner in range(100):
        deadlines.cancel(owner)
    assert running_timers(loop) == 0


def test_a_callback_may_fail_and_change_other_deadlines_of_its_tick(loop, caplog):
    deadlines, reached = Deadlines(loop), []

    def first():
        deadlines.cancel("cancelled")
        deadlines.set_in("moved", 1, partial(reached.append, "moved"))
        raise RuntimeError

    deadlines.set_in("first", 1, first)
    for owner in ("cancelled", "moved", "last"):
        deadlines.set_in(owner, 1, partial(reached.append, owner))
    loop.advance(1.1)
    assert reached == ["last"]
    loop.advance(1.1)
    assert reached == ["last", "moved"]
    assert "internal error" in caplog.text


def test_a_callback_may_set_a_deadline_within_its_own_tick(loop):
    deadlines, reached = Deadlines(loop), []
    when = loop.time() + 1
    for owner in ("a", "b"):
        deadlines.set(owner, when, partial(deadlines.set, owner.upper(), when, partial(reached.append, owner)))
    loop.advance(1.1)
    loop.advance(1.1)
    assert reached == ["a", "b"]
