"""The size of a consumption report on a 32-bit system, where `len` can't exceed 2**31 - 1."""

import pytest

from highway.readings import counters
from highway.readings.reducers import Steps
from highway.readings.selection import Period

DAY_MS = 86_400_000
MAX_LENGTH = 2**31 - 1


def short_len(items):
    if len(items) > MAX_LENGTH:
        raise OverflowError("Python int too large to convert to C ssize_t")
    return len(items)


@pytest.mark.parametrize(("step_ms", "least"), [(DAY_MS, 30), (1, MAX_LENGTH)])
def test_the_steps_of_a_month_are_counted_on_32_bits(monkeypatch, step_ms, least):
    monkeypatch.setattr(counters, "len", short_len, raising=False)
    consumption = counters.Consumption(Steps(step_ms), Period(0, 31 * DAY_MS))
    consumption.add([0, 30 * DAY_MS], [1000, 1720])
    with monkeypatch.context() as patched:
        patched.setattr("sys.maxsize", MAX_LENGTH)
        size = short_len(consumption)
    assert least <= size < least + 100
