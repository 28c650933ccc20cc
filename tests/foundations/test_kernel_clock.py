"""What the kernel says about the wall clock. No test sets the clock, or depends on whether it is synchronised."""

import ctypes
import platform
import shutil
import subprocess
import sys
import time

import pytest

from highway.foundations import kernel_clock
from highway.foundations.kernel_clock import Timex

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has adjtimex")

# Installs a seccomp filter whose answer to adjtimex and clock_adjtime is the first argument, and asks the kernel.
FILTERED = """
import ctypes, struct, sys
action, *calls = map(int, sys.argv[1:])
load_number, jump_if_equal, answer, allow = 0x20, 0x15, 0x06, 0x7FFF0000
steps = [(load_number, 0, 0, 0), (jump_if_equal, 2, 0, calls[0]), (jump_if_equal, 1, 0, calls[1])]
steps += [(answer, 0, 0, allow), (answer, 0, 0, action)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
prctl, long = ctypes.CDLL(None).prctl, ctypes.c_long
assert prctl(38, long(1), long(0), long(0), long(0)) == 0  # PR_SET_NO_NEW_PRIVS
assert prctl(22, long(2), struct.pack("HP", len(steps), ctypes.addressof(code))) == 0  # PR_SET_SECCOMP
from highway.foundations import kernel_clock
print(kernel_clock._adjtimex() is not None, kernel_clock.synchronised_ms())
"""
CALLS = {"x86_64": ("159", "305"), "aarch64": ("171", "266"), "i686": ("343", "405")}


@pytest.mark.parametrize(
    ("result", "maxerror", "esterror", "expected"),
    [
        pytest.param(0, 1500, 0, 1_790_000_000_000, id="systemd-timesyncd"),
        pytest.param(0, 24_816, 16, 1_790_000_000_000, id="ntpd or chrony"),
        pytest.param(1, 24_816, 310, 1_790_000_000_000, id="before a leap second"),
        pytest.param(0, 30_016, 16, None, id="ntpd without a server"),
        pytest.param(5, 16_000_000, 16_000_000, None, id="after a boot or a step"),
        pytest.param(-1, 0, 0, None, id="refused"),
    ],
)
def test_only_a_synchronised_kernel_tells_its_time(monkeypatch, result, maxerror, esterror, expected):
    def adjtimex(pointer):
        state = pointer._obj
        assert state.modes == 0
        state.maxerror, state.esterror, state.seconds = maxerror, esterror, 1_790_000_000
        return result

    monkeypatch.setattr(kernel_clock, "_adjtimex", lambda: adjtimex)
    assert kernel_clock.synchronised_ms() == expected


@linux_only
def test_the_structure_has_the_time_where_the_kernel_writes_it():
    adjtimex, state = kernel_clock._adjtimex(), Timex()
    before = int(time.time())
    if adjtimex is None or adjtimex(ctypes.byref(state)) < 0:
        pytest.skip("a seccomp filter forbids adjtimex")
    assert before <= state.seconds <= time.time()


@linux_only
@pytest.mark.skipif(shutil.which("cc") is None, reason="cc is not installed")
def test_the_structure_is_that_of_the_c_library():
    fields = {name: name for name, _ in Timex._fields_[:-2]} | {"seconds": "time.tv_sec"}
    checks = [f"offsetof(struct timex, {theirs}) == {getattr(Timex, ours).offset}" for ours, theirs in fields.items()]
    checks.append(f"sizeof(struct timex) <= {ctypes.sizeof(Timex)}")
    source = f'#include <stddef.h>\n#include <sys/timex.h>\n_Static_assert({" && ".join(checks)}, "layout");\n'
    subprocess.run(["cc", "-U_TIME_BITS", "-fsyntax-only", "-xc", "-"], input=source, text=True, check=True)


@pytest.mark.slow
@linux_only
@pytest.mark.skipif(platform.machine() not in CALLS, reason="the numbers of the system calls are unknown")
@pytest.mark.parametrize(("action", "is_called"), [(0x8000_0000, False), (0x0005_0001, True)], ids=["kill", "EPERM"])
def test_a_seccomp_filter_only_hides_the_answer(action, is_called):
    command = [sys.executable, "-c", FILTERED, str(action), *CALLS[platform.machine()]]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, f"{is_called} None\n", "")


def test_another_system_is_not_asked(monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    assert kernel_clock._adjtimex.__wrapped__() is None
