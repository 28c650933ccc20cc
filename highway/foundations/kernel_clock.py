"""Ask Linux whether a time service, such as chrony, ntpd or systemd-timesyncd, keeps the wall clock synchronised.

A seccomp filter may kill a process that calls adjtimex(2). To test for that, this file runs itself as a standalone
script in a child process, and must therefore import nothing from Highway.
"""

import ctypes
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

# `adjtimex` returns this while the clock is unsynchronised (STA_UNSYNC): after a boot, after the clock is stepped, or
# after nine hours without a time service.
_TIME_ERROR = 5
_NTPD_START_ERROR_US = 16
_ERROR_US_PER_S = 500  # the kernel increases `maxerror` by this many microseconds every second
_TRIAL_TIMEOUT_S = 10
_SURVIVED = b"survived"


class Timex(ctypes.Structure):
    """The `struct timex` of adjtimex(2).

    This layout is also correct on 32-bit systems, where glibc and musl export the variant with 64-bit times under a
    different symbol.
    """

    _fields_ = (
        ("modes", ctypes.c_uint),  # 0 makes the call read-only, which needs no privileges
        ("offset", ctypes.c_long),
        ("freq", ctypes.c_long),
        ("maxerror", ctypes.c_long),
        ("esterror", ctypes.c_long),
        ("status", ctypes.c_int),
        ("constant", ctypes.c_long),
        ("precision", ctypes.c_long),
        ("tolerance", ctypes.c_long),
        # The current Unix time in whole seconds. Highway ignores the next C field, the fraction of a second, whose unit
        # depends on STA_NANO.
        ("seconds", ctypes.c_long),
        ("rest", ctypes.c_char * 256),  # space for the remaining fields, large enough for every architecture
    )


def synchronised_ms() -> int | None:
    """Return the Unix time in ms, rounded down to a second, or None unless the kernel reports it as synchronised."""
    adjtimex, state = _adjtimex(), Timex()
    if adjtimex is None or not 0 <= adjtimex(ctypes.byref(state)) < _TIME_ERROR:
        return None
    # ntpd marks the clock as synchronised at startup, before any server has answered. Detect that state by ntpd's
    # initial 16 us in both error fields, allowing for the kernel's steady increase of `maxerror`.
    is_untouched = state.esterror == state.maxerror % _ERROR_US_PER_S == _NTPD_START_ERROR_US
    return None if is_untouched else int(state.seconds) * 1000


@cache
def _adjtimex() -> Callable[[object], int] | None:
    """Return the C library's `adjtimex`, or None if it is missing or a seccomp filter would kill the caller."""
    if sys.platform != "linux" or not (_is_unfiltered() or _child_survives_call()):
        return None
    return getattr(ctypes.CDLL(None), "adjtimex", None)


def _is_unfiltered() -> bool:
    """Return whether the process is known to have no seccomp filter."""
    with suppress(OSError):
        return b"\nSeccomp:\t0\n" in Path("/proc/self/status").read_bytes()
    return False


def _child_survives_call() -> bool:
    """Return whether a child process, which inherits this process's seccomp filter, survives calling `adjtimex`.

    In a systemd unit without `SystemCallErrorNumber=`, a forbidden system call kills the process.
    """
    command = [sys.executable, "-I", "-S", __file__]
    with suppress(OSError, subprocess.SubprocessError):
        child = subprocess.run(command, input=b"", capture_output=True, timeout=_TRIAL_TIMEOUT_S, check=False)  # noqa: S603  runs only this file
        # Check the output, because the exit code is lost if this process ignores SIGCHLD.
        return child.stdout == _SURVIVED
    return False


if __name__ == "__main__":
    # Imported here because Windows lacks `resource`, and the CLI must load there to report that Windows is unsupported.
    import resource

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # avoid a core dump if seccomp kills this process
    ctypes.CDLL(None).adjtimex(ctypes.byref(Timex()))
    sys.stdout.buffer.write(_SURVIVED)
