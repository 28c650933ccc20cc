"""The clocks of the machine behind an interface, so that tests can control the time."""

import time
from functools import partial
from pathlib import Path
from typing import Protocol

from highway import kernel_clock

END_OF_TIME_MS = 2**63 - 1  # later than every Unix time


class Clock(Protocol):
    """The interface through which all other modules get the time.

    A clock may have an attribute `boot`: a text that stays the same for as long as `monotonic` counts on, also in other
    processes. It may also have a method `synchronised_ms`, like the function in `kernel_clock`.
    """

    def now_ms(self) -> int:
        """Return the Unix time in milliseconds, to show to people. It may be wrong, and it may jump."""

    def monotonic(self) -> float:
        """Return seconds that never go back, for timers and expiry. They also count while the machine sleeps."""


# On Linux, only this clock counts while the machine sleeps. On macOS, the monotonic clock does, too.
_ELAPSED = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def boot_id() -> str:
    """Return a text that changes with each start of the machine; "" if there is none."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return ""


class SystemClock:
    """The clocks of the machine."""

    @property
    def boot(self) -> str:
        return boot_id()

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def synchronised_ms(self) -> int | None:
        return kernel_clock.synchronised_ms()

    # Each message reads this clock several times, and a method in Python would double the cost.
    monotonic = staticmethod(partial(time.clock_gettime, _ELAPSED))
