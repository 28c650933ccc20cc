"""The clocks of the machine behind an interface, so that tests can control the time."""

import time
from functools import partial
from pathlib import Path
from typing import Protocol

from highway.foundations import kernel_clock

END_OF_TIME_MS = 2**63 - 1  # later than every Unix time

# For this long after a start, the downtime before it deletes nothing: see `Times.settled_age_ms`.
SETTLING_MS = 30_000
# A retention up to this long is meant as a deadline. It is enforced by a timer, and doesn't wait for SETTLING_MS.
SHORT_RETENTION_MS = 600_000


class Clock(Protocol):
    """The interface to the wall clock and the monotonic clock.

    Two members are optional. `boot` is a string that identifies the current boot: `monotonic` values with the same
    `boot` are comparable, even across processes. `synchronised_ms` works like `kernel_clock.synchronised_ms`.
    """

    def now_ms(self) -> int:
        """Return the Unix time in milliseconds, to show to people. It may be wrong, and it may jump."""

    def monotonic(self) -> float:
        """Return monotonic time in seconds, for timers and expiry.

        It includes the time that the machine was suspended.
        """


# A clock that keeps counting while the machine is suspended: CLOCK_BOOTTIME on Linux, and CLOCK_MONOTONIC on macOS.
_ELAPSED = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def boot_id() -> str:
    """Return the kernel's boot id, which changes at every reboot, or "" if it isn't available."""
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

    # Call the C function directly. The clock is read several times per message, and a Python method would double the
    # cost.
    monotonic = staticmethod(partial(time.clock_gettime, _ELAPSED))
