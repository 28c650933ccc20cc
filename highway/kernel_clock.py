"""Ask Linux whether a time service, such as chrony, ntpd or systemd-timesyncd, keeps the wall clock synchronised.

Run as a script, this file makes the system call once, to show that it survives that. So it imports nothing of Highway.
"""

import ctypes
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

_TIME_ERROR = 5  # the result for STA_UNSYNC, which a boot, a step and nine hours without a time service all set
_NTPD_START_ERROR_US = 16
_ERROR_US_PER_S = 500  # what the kernel adds to `maxerror`
_TRIAL_TIMEOUT_S = 10
_SURVIVED = b"survived"


class Timex(ctypes.Structure):
    """The `struct timex` of adjtimex(2).

    On 32 bits, the symbol `adjtimex` of glibc and musl keeps this layout; the one with 64-bit times has another name.
    """

    _fields_ = (
        ("modes", ctypes.c_uint),  # 0 only reads, and needs no privilege
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("esterror", ctypes.c_long),
        ("status", ctypes.c_int),
        ("constant", ctypes.c_long),
        ("precision", ctypes.c_long),
        ("tolerance", ctypes.c_long),
        ("seconds", ctypes.c_long),  # the fraction after it isn't needed, so STA_NANO, its unit, doesn't matter
        ("rest", ctypes.c_char * 256),  # more than any architecture writes
    )


def synchronised_ms() -> int | None:
    """Return the kernel's Unix time, to the second; None if that isn't synchronised, or the kernel can't be asked."""
    adjtimex, state = _adjtimex(), Timex()
    if adjtimex is None or not 0 <= adjtimex(ctypes.byref(state)) < _TIME_ERROR:
        return None
    # ntpd clears STA_UNSYNC when it starts, before any server has answered. It then sets both errors to this value.
    is_untouched = state.esterror == state.maxerror % _ERROR_US_PER_S == _NTPD_START_ERROR_US
    return None if is_untouched else int(state.seconds) * 1000


@cache
def _adjtimex() -> Callable[[object], int] | None:
    """Return the function of the C library; None if there is none, or if a call would kill the process."""
    if sys.platform != "linux" or not (_is_unfiltered() or _child_survives_call()):
        return None
    return getattr(ctypes.CDLL(None), "adjtimex", None)


def _is_unfiltered() -> bool:
    """Return whether the process is known to have no seccomp filter."""
    with suppress(OSError):
        return b"\nSeccomp:\t0\n" in Path("/proc/self/status").read_bytes()
    return False


def _child_survives_call() -> bool:
    """Try the call in a child, which inherits the filter. A systemd unit without `SystemCallErrorNumber=` kills it."""
    command = [sys.executable, "-I", "-S", __file__]
    with suppress(OSError, subprocess.SubprocessError):
        child = subprocess.run(command, input=b"", capture_output=True, timeout=_TRIAL_TIMEOUT_S, check=False)  # noqa: S603  this file
        return child.stdout == _SURVIVED  # a program that ignores SIGCHLD gets no exit code
    return False


if __name__ == "__main__":
    import resource  # Windows lacks it, and the command must get far enough to say that it doesn't run there

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # SIGSYS would leave a core dump
    ctypes.CDLL(None).adjtimex(ctypes.byref(Timex()))
    sys.stdout.buffer.write(_SURVIVED)
