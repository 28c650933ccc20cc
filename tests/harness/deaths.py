"""Notice a child process that dies of a signal that this process hasn't sent, whichever harness has started it.

conftest.py fails the test during which that happens. Any other program that imports this module, such as a campaign,
ends with the exit code 1. Every harness learns how a child has ended through its `returncode`, so that is where it looks.

A crash counts for every Python program. Other signals count only for `highway serve`, because tests end commands in many
ways, and their own programs may kill themselves.
"""

import atexit
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from itertools import pairwise
from pathlib import Path
from weakref import WeakSet

CRASHES = {signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGILL, signal.SIGFPE, signal.SIGTRAP, signal.SIGSYS}

_sent_at: dict[int, float] = {}  # by signal; the receiver may be a group, or the child of a wrapper
_running: WeakSet = WeakSet()
_found: list[str] = []


class WatchedCode:
    """The attribute `returncode` of a class like `subprocess.Popen`. Without `__get__`, it only sees assignments."""

    def __set__(self, process, code: int | None) -> None:
        vars(process)["returncode"] = code
        if code is None:
            process.started_at = time.monotonic()
            _running.add(process)
        else:
            _judge(process, code)


def note_sent(number: int) -> None:
    """Excuse this signal for the children that are running now."""
    _sent_at[number] = time.monotonic()


def _judge(process, code: int) -> None:
    if process not in _running:
        return
    _running.discard(process)
    number = code - 128 if code - 128 in CRASHES else -code  # a shell adds 128
    if number <= 0 or _sent_at.get(number, 0) >= process.started_at:
        return
    is_list = isinstance(process.args, list | tuple)
    words = [*map(os.fsdecode, process.args)] if is_list else os.fsdecode(process.args).split()
    names = [Path(word).name for word in words]
    is_ours = any(name.startswith(("python", "highway")) for name in names)
    if (is_ours and number in CRASHES) or ("highway", "serve") in pairwise(names):
        name = signal.Signals(number).name
        _found.append(f"process {process.pid} died of {name}, which the test didn't send: {shlex.join(words):.300}")


def take() -> list[str]:
    """Return the deaths since the last call, also of children that nobody has waited for yet."""
    for process in _running.copy():
        with suppress(OSError):
            state, *_, status = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[:50]
            if state == "Z" and int(status):
                _judge(process, os.waitstatus_to_exitcode(int(status)))
    deaths, _found[:] = _found[:], []
    return deaths


def _noting(send: Callable[..., None]) -> Callable[..., None]:
    @wraps(send)
    def note_and_send(receiver: int, number: int, *more: object) -> None:
        note_sent(number)
        send(receiver, number, *more)

    return note_and_send


@atexit.register
def _fail_at_exit() -> None:
    if deaths := take():
        print(*deaths, sep="\n", file=sys.stderr, flush=True)  # noqa: T201
        sys.stdout.flush()
        os._exit(1)


subprocess.Popen.returncode = WatchedCode()
os.kill, os.killpg = _noting(os.kill), _noting(os.killpg)
