"""The mean rates of the overview, for senders that are busy, rare or gone."""

import pytest

from highway.server.http.measurements.mean_rates import Meter


def rates(arrivals: dict[int, int], seconds: int) -> list[float]:
    """Return the rate in each second, for the numbers of messages that arrive in some of them."""
    count = 5000  # a log isn't empty at a start
    meter, found = Meter(0, count), [0.0]
    for now in range(1, seconds):
        count += arrivals.get(now, 0)
        meter.sample(now, count)
        found.append(meter.mean(now)["per_second"])
    return found


@pytest.mark.slow
@pytest.mark.parametrize(("interval_s", "messages"), [(1, 2500), (1, 1), (10, 3), (600, 1), (300, 1000), (3600, 1)])
def test_regular_senders_have_their_rate_also_between_two_messages(interval_s: int, messages: int) -> None:
    seconds = max(100, 14 * interval_s)
    found = rates(dict.fromkeys(range(1, seconds, interval_s), messages), seconds)
    assert min(found[1:]) > 0
    assert found[-2 * interval_s :] == pytest.approx([messages / interval_s] * 2 * interval_s)


def test_a_fleet_that_sends_for_some_seconds_of_each_minute_never_reads_zero() -> None:
    found = rates({second: 50 for second in range(1, 1200) if second % 60 < 12}, 1200)
    assert all(8 < rate < 12 for rate in found[600:])


@pytest.mark.slow
@pytest.mark.parametrize(("interval_s", "noticed_s"), [(1, 20), (600, 1801)])
def test_the_rate_is_zero_when_the_senders_have_stopped(interval_s: int, noticed_s: int) -> None:
    last = 100 * interval_s
    found = rates(dict.fromkeys(range(interval_s, last + 1, interval_s), 7), last + noticed_s + 1)
    assert found[last] == pytest.approx(7 / interval_s)
    assert found[-1] == 0


def test_a_single_message_counts_for_an_hour() -> None:
    found = rates({10: 1}, 3700)
    assert (found[9], found[100], found[-1]) == (0, 0.01, 0)
