import random
import struct

import pytest

from highway.storage.log.broker_runs import RUNS_KEY, Calendar
from highway.storage.log.commit_time import CommitTime
from tests.harness.clock import ManualClock
from tests.harness.depth import seeds

NOW_MS = ManualClock().now_ms()
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class Device:
    """A device whose broker is restarted again and again. `stored` is the clock data in its data directory."""

    def __init__(self):
        self.clock = ManualClock(NOW_MS)
        self.stored = {}
        self.last_ms = 0

    def start(self):
        self.time = CommitTime(self.clock, self.last_ms, Calendar.decode(self.stored.get, self.last_ms))

    def commit(self):
        """Return a commit time. It is never before an earlier one."""
        commit_ms = self.time.now_ms()
        assert commit_ms >= self.last_ms
        self.last_ms = commit_ms
        return commit_ms

    def stop(self, seconds=0):
        self.time.look()
        self.stored.update(self.time.take_puts())
        self.commit()
        self.clock.advance(seconds)

    def restart(self, seconds=0, *, step=0, boot=None):
        """Stop for some time, and start with a clock that has been set forward by `step` seconds."""
        self.stop(seconds)
        self.clock.step(step)
        self.clock.boot = self.clock.boot if boot is None else boot
        self.start()


def first_from(commits, commit_ms):
    """Return the first commit time at or after `commit_ms`."""
    return min(each for each in commits if each >= commit_ms)


@pytest.fixture
def device():
    device = Device()
    device.start()
    return device


def test_a_correct_clock_needs_no_stored_data(device):
    for _ in range(5):
        assert device.commit() == device.clock.now_ms() == device.time.wall_ms(device.last_ms)
        device.clock.advance(60)
        device.stop(3600)
        device.start()
    assert RUNS_KEY not in device.stored


def test_a_device_without_a_clock_battery_keeps_all_times_across_many_starts(device):
    """Its clock shows 1970 at each start and is corrected a minute later."""
    commits = {}
    for _ in range(10):
        right_ms = device.clock.now_ms()
        device.clock.step(-right_ms / 1000 + 5)
        device.start()
        commits[device.commit()] = right_ms
        device.clock.advance(60)
        device.clock.step(right_ms / 1000 - 5)
        commits[device.commit()] = device.clock.now_ms()
        device.clock.advance(600)
        device.stop(12 * 3600)
    device.start()
    for commit_ms, right_ms in commits.items():
        assert device.time.wall_ms(commit_ms) == right_ms
        assert first_from(commits, device.time.commit_ms(right_ms)) == commit_ms
        assert device.time.age_ms(commit_ms) == device.clock.now_ms() - right_ms
    assert list(commits) == sorted(commits)


def test_a_run_without_a_correct_clock_is_assumed_to_end_when_the_next_begins(device):
    device.stop(3600)
    device.clock.step(400 * 86_400)
    device.start()
    first_ms = device.commit()
    device.clock.advance(60)
    second_ms = device.commit()
    device.stop()
    device.clock.step(-400 * 86_400)
    device.start()
    assert (device.time.age_ms(first_ms), device.time.age_ms(second_ms)) == (60_000, 0)
    device.commit()
    device.stop(3600)
    device.start()
    assert device.time.age_ms(second_ms) == HOUR_MS


def test_a_time_between_two_runs_belongs_to_the_next_one(device):
    first_ms = device.commit()
    device.clock.step(3600)
    device.stop(60)
    device.start()
    began_ms = device.commit()
    assert device.time.wall_ms(first_ms) == NOW_MS + HOUR_MS
    for later_ms, found_ms in ((-1, first_ms), (0, first_ms), (1, began_ms), (30_000, began_ms), (60_000, began_ms)):
        assert first_from([first_ms, began_ms], device.time.commit_ms(NOW_MS + HOUR_MS + later_ms)) == found_ms


class SlowClock(ManualClock):
    """A clock on a busy machine: five seconds pass after each reading."""

    def now_ms(self):
        now_ms = super().now_ms()
        self.advance(5)
        return now_ms


def test_a_delay_between_two_readings_does_not_move_the_commit_time():
    time = CommitTime(SlowClock())
    before_ms = time.wall_ms(NOW_MS)
    time.look()
    assert time.wall_ms(NOW_MS) == before_ms
    assert not time.needs_saving


@pytest.mark.parametrize("error_s", [-3000, 8 * 3600, -200 * 86_400, 3650 * 86_400, 60 - NOW_MS // 1000])
def test_a_later_run_never_moves_the_dates_of_a_believed_one(device, error_s):
    first_ms = device.commit()
    for step in (error_s, 0, -error_s):
        device.restart(60, step=step)
        assert device.time.wall_ms(first_ms) == NOW_MS
    assert device.time.wall_ms(device.commit()) == device.clock.now_ms()


def test_a_doubt_survives_restarts_and_ends_after_a_day_of_running(device):
    first_ms = device.commit()
    device.restart(30 * 86_400)
    for hours in (8, 16):
        device.clock.advance(8 * 3600)
        device.restart(3600)
        assert device.time.doubt
        assert device.time.age_ms(first_ms) == hours * HOUR_MS
        assert device.time.younger_than(DAY_MS) <= first_ms
    device.clock.advance(8 * 3600)
    assert not device.time.doubt
    assert device.time.age_ms(first_ms) == device.clock.now_ms() - NOW_MS
    assert device.time.younger_than(30 * DAY_MS) > first_ms


@pytest.mark.parametrize("error_s", [0, -3000, 8 * 3600, 3650 * 86_400])
def test_a_stop_without_a_boot_is_measured(device, error_s):
    device.restart(boot="first")
    first_ms = device.commit()
    device.restart(30 * 86_400, step=error_s)
    assert device.time.age_ms(first_ms) == 30 * DAY_MS
    assert bool(device.time.doubt) == bool(error_s)


def test_restarts_with_a_correct_clock_do_not_make_the_record_grow(device):
    for boot in range(20):
        device.restart(60, boot=f"boot {boot // 2}")
    assert len(device.time.runs) == 2


@pytest.mark.parametrize("error_s", [-200 * 86_400, 3650 * 86_400, 60 - NOW_MS // 1000])
def test_an_impossible_run_is_dated_by_the_next_one(device, error_s):
    device.restart(3600, step=error_s, boot="second")
    wrong_ms = device.commit()
    device.restart(60, step=-error_s)
    assert device.time.wall_ms(wrong_ms) == NOW_MS + HOUR_MS


@pytest.mark.parametrize("error_s", [0, -3000, -200 * 86_400, 3650 * 86_400, 60 - NOW_MS // 1000])
@pytest.mark.parametrize("stop_s", [7200, 30 * 86_400])
def test_another_broker_dates_a_run_and_two_clocks_confirm_a_long_stop(device, error_s, stop_s):
    first_ms = device.commit()
    device.restart(stop_s, step=error_s)
    second_ms = device.commit()
    device.clock.advance(60)
    true_ms = NOW_MS + stop_s * 1000 + 60_000
    device.time.compare(true_ms)
    assert (device.time.wall_ms(first_ms), device.time.wall_ms(second_ms)) == (NOW_MS, true_ms - 60_000)
    is_unconfirmed = error_s and stop_s * 1000 > DAY_MS
    assert device.time.age_ms(first_ms) == (60_000 if is_unconfirmed else true_ms - NOW_MS)
    assert device.time.corrected(device.clock).now_ms() == true_ms
    assert bool(device.time.doubt) == bool(error_s)
    device.clock.step(-error_s)
    assert not device.time.doubt
    assert device.time.age_ms(first_ms) == true_ms - NOW_MS


@pytest.mark.parametrize("error_ms", [-NOW_MS, -8 * HOUR_MS, 8 * HOUR_MS, 3650 * DAY_MS, 10**17])
def test_another_broker_does_not_overrule_a_confirmed_clock(device, error_ms):
    first_ms = device.commit()
    device.time.compare(NOW_MS + 4000)
    device.time.compare(NOW_MS + error_ms)
    assert device.time.wall_ms(first_ms) == NOW_MS


@pytest.mark.parametrize("stop_s", [60, 2 * 86_400])
def test_another_broker_that_is_far_ahead_ages_nothing(device, stop_s):
    first_ms = device.commit()
    device.restart(stop_s)
    for _ in range(2):
        device.time.compare(NOW_MS + 3650 * DAY_MS)
        assert device.time.age_ms(first_ms) <= 60_000


@pytest.mark.parametrize("error_s", [-200 * 86_400, -3000, 20 * 3600, 200 * 86_400])
@pytest.mark.parametrize("is_first_run", [True, False])
def test_setting_a_confirmed_clock_moves_no_date_and_ages_nothing(device, error_s, is_first_run):
    first_ms = device.commit()
    if not is_first_run:
        device.restart(1, boot="second")
    device.time.compare(device.clock.now_ms())
    second_ms, true_ms = device.commit(), device.clock.now_ms()
    device.clock.step(error_s)
    assert device.time.doubt
    device.time.compare(true_ms)
    assert device.time.wall_ms(second_ms) == true_ms
    assert device.time.age_ms(first_ms) <= 1000
    device.restart(60, step=-error_s, boot="third")
    assert (device.time.wall_ms(second_ms), device.time.age_ms(second_ms)) == (true_ms, 60_000)


def test_a_first_run_that_ends_with_a_doubted_clock_is_not_aged_by_it(device):
    first_ms = device.commit()
    device.clock.step(-200 * 86_400)
    device.restart(60, step=200 * 86_400, boot="second")
    device.time.compare(device.clock.now_ms())
    assert device.time.age_ms(first_ms) <= 60_000


def test_a_machine_that_runs_briefly_on_working_days_counts_its_weekends_two_days_later(device):
    first_ms = device.commit()
    for week in range(1, 4):
        for day, stop_days in enumerate([3, 1, 1, 1, 1]):
            device.restart(stop_days * 86_400 - 600, boot=f"{week} {day}")
            assert bool(device.time.doubt) == (day == 0)
            device.clock.advance(600)
        assert device.time.age_ms(first_ms) == week * 7 * DAY_MS


def test_the_time_of_another_broker_dates_all_that_was_stored_since_the_boot(device):
    device.clock.boot = "first"
    device.start()
    before_ms = device.commit()
    device.restart(20 * 3600 + 1, step=-20 * 3600, boot="second")  # it starts at the last time that it has saved
    taken_ms, true_ms = device.commit(), NOW_MS + 20 * HOUR_MS + 1000
    device.restart(60)
    assert device.time.original_ms(taken_ms) == NOW_MS + 1000
    device.time.compare(true_ms + 60_000)
    assert (device.time.original_ms(before_ms), device.time.original_ms(taken_ms)) == (NOW_MS, true_ms)


@pytest.mark.parametrize(("behind_days", "moved_days"), [(3, 0), (200, 200)])
def test_another_broker_dates_a_first_run_only_if_it_may_have_the_date_of_a_firmware(device, behind_days, moved_days):
    first_ms = device.commit()
    device.time.compare(NOW_MS + behind_days * DAY_MS)
    assert device.time.original_ms(first_ms) == NOW_MS + moved_days * DAY_MS


@pytest.mark.parametrize("behind_days", [3, 200])
@pytest.mark.parametrize("is_synchronised", [False, True])
def test_another_broker_dates_a_clock_that_is_behind_unless_it_is_synchronised(device, behind_days, is_synchronised):
    device.commit()
    device.clock.is_synchronised = is_synchronised
    device.restart(60, boot="second")
    first_ms, dated_ms = device.commit(), device.clock.now_ms()
    device.time.compare(dated_ms + behind_days * DAY_MS)
    assert device.time.original_ms(first_ms) == dated_ms + (0 if is_synchronised else behind_days * DAY_MS)
    assert bool(device.time.doubt) != is_synchronised


@pytest.mark.parametrize("synchronised_after_s", [0, 30])
def test_a_synchronised_clock_is_believed_at_once(device, synchronised_after_s):
    first_ms = device.commit()
    device.clock.is_synchronised = not synchronised_after_s
    device.restart(63 * 3600, boot="second")
    assert bool(device.time.doubt) == bool(synchronised_after_s)
    device.clock.advance(synchronised_after_s)
    device.clock.is_synchronised = True
    for _ in range(2):
        assert not device.time.doubt
        assert device.time.age_ms(first_ms) == device.clock.now_ms() - NOW_MS
        device.clock.is_synchronised = False
        device.restart(1)


def test_the_kernel_confirms_no_clock_that_differs_from_its_own_time():
    class Faked(ManualClock):
        def synchronised_ms(self):
            return NOW_MS

    time = CommitTime(Faked(NOW_MS + 400 * DAY_MS), NOW_MS)
    assert time.doubt
    assert time.age_ms(NOW_MS) == 0


def test_a_synchronised_clock_before_2025_is_not_believed():
    clock = ManualClock(60_000)
    clock.is_synchronised = True
    assert CommitTime(clock).doubt == "it is not set"


@pytest.mark.parametrize("step_s", [5, -5, 3600, -3600, 14 * 3600, 3650 * 86_400])
def test_a_step_moves_no_date_that_was_believed_for_a_day(device, step_s):
    device.restart(1, boot="first")
    dates = {}
    for seconds in (0, 86_400):
        device.clock.advance(seconds)
        dates[device.commit()] = device.clock.now_ms()
    device.clock.step(step_s)
    assert bool(device.time.doubt) == (abs(step_s) > 60)
    dates[device.commit()] = device.clock.now_ms()
    first_ms = min(dates)
    assert device.time.age_ms(first_ms) == DAY_MS + 1
    assert device.time.older_age_ms(first_ms) == DAY_MS + max(1, step_s * 1000)
    for _ in range(3):
        assert {commit_ms: device.time.wall_ms(commit_ms) for commit_ms in dates} == dates
        device.clock.advance(86_400)
        device.restart(1)
    assert device.time.age_ms(first_ms) < 4 * DAY_MS + 5000, "a step deletes nothing, even once it is believed"


def test_a_mistake_that_is_undone_leaves_all_dates_right(device):
    device.clock.advance(30 * 86_400)
    device.clock.step(3600)
    assert device.time.doubt
    wrong_ms = device.commit()
    device.clock.step(-3600)
    assert not device.time.doubt
    assert (device.time.wall_ms(NOW_MS), device.time.wall_ms(wrong_ms)) == (NOW_MS, NOW_MS + 30 * DAY_MS)


def test_a_synchronised_machine_that_is_paused_keeps_its_dates_and_counts_the_pause_for_clients(device):
    device.clock.is_synchronised = True
    device.start()
    first_ms = device.commit()
    device.clock.step(14 * 3600)
    device.clock.is_synchronised = True
    device.time.compare(device.clock.now_ms())
    assert not device.time.doubt
    assert device.time.wall_ms(first_ms) == device.time.original_ms(first_ms) == NOW_MS
    assert (device.time.age_ms(first_ms), device.time.older_age_ms(first_ms)) == (1, 14 * HOUR_MS)


def test_a_synchronised_clock_that_is_stepped_all_the_time_begins_one_run_a_day(device):
    for _ in range(3 * 24 + 12):
        device.clock.advance(3600)
        device.clock.step(0.5)
        device.clock.is_synchronised = True
        assert not device.time.doubt
    assert len(device.time.runs) == 4


def test_the_time_of_another_broker_gives_an_old_backlog_its_original_time(device):
    device.commit()
    device.restart(60, boot="second")
    first_ms, dated_ms = device.commit(), device.clock.now_ms()
    device.clock.advance(3 * 86_400)
    device.time.compare(device.clock.now_ms() + 63 * HOUR_MS)
    assert device.time.wall_ms(first_ms) == dated_ms
    assert device.time.original_ms(first_ms) == pytest.approx(dated_ms + 63 * HOUR_MS, abs=1)


@pytest.mark.parametrize("seed", seeds(100))
def test_no_history_of_clocks_moves_a_final_date(device, seed):
    rng, clock = random.Random(seed), device.clock
    errors_s = [5, -5, 3600, -3600, 63 * 3600, -63 * 3600]
    believed, final = {}, {}  # by commit time: the date, and since when it has been believed; the date
    for turn in range(40):
        action = rng.choice(["wait", "wait", "step", "restart", "boot", "synchronise", "hear"])
        if action == "wait":
            clock.advance(rng.choice([1, 3600, 90_000]))
        elif action == "step":
            clock.step(rng.choice(errors_s))
        elif action == "synchronise":
            clock.is_synchronised = True
            clock.advance(1)
        elif action == "hear":
            device.time.compare(clock.now_ms() + rng.choice([0, *errors_s]) * 1000)
        else:
            clock.is_synchronised &= action == "restart"
            device.restart(rng.choice([1, 200_000]), boot=str(turn) if action == "boot" else None)
        time = device.time
        is_believed = not time.doubt
        assert is_believed or not clock.is_synchronised
        assert {commit_ms: time.wall_ms(commit_ms) for commit_ms in final} == final
        assert all(time.age_ms(commit_ms) <= time.older_age_ms(commit_ms) for commit_ms in final)
        believed = {
            at: (date, since) for at, (date, since) in believed.items() if is_believed and time.wall_ms(at) == date
        }
        final |= {at: date for at, (date, since) in believed.items() if clock.monotonic() - since >= 86_400}
        if is_believed:
            believed[device.commit()] = clock.now_ms(), clock.monotonic()


def test_the_runs_that_release_0_2_0_stored_keep_their_dates():
    """Its first run was five hours ahead, and its third began in 1970 and was never set."""
    ahead_ms = NOW_MS + 5 * HOUR_MS
    rows = [
        (ahead_ms + 1, ahead_ms, -5 * HOUR_MS),
        (ahead_ms + 11, ahead_ms + 10, -ahead_ms),
        (ahead_ms + 21, ahead_ms + 20, 0),
    ]
    stored = {RUNS_KEY: b"".join(struct.pack(">qqq", *row) for row in rows)}
    calendar = Calendar.decode(stored.get, ahead_ms + 30)
    dates = [calendar.wall_ms(ahead_ms + later_ms) for later_ms in (0, 10, 20, 30)]
    assert dates == [NOW_MS + 1, NOW_MS + 10, ahead_ms + 21, ahead_ms + 30]


def test_an_interruption_between_reading_the_two_clocks_does_not_shift_a_run():
    class Interrupted(ManualClock):
        pauses_s = (0.08,)

        def now_ms(self):
            now_ms = super().now_ms()
            self.advance(sum(self.pauses_s))
            self.pauses_s = ()
            return now_ms

    clock = Interrupted()
    commit_time = CommitTime(clock)
    assert commit_time.wall_ms(commit_time.now_ms()) == clock.now_ms()
