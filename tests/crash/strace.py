"""Attach strace to a running broker, to make system calls fail or to kill the broker at one of them."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.broker_process import wait_until

__all__ = ["attached", "needs_strace"]

needs_strace = pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")


@contextlib.contextmanager
def attached(pid: int, *options: str, output: Path | str = "/dev/null") -> Iterator[subprocess.Popen[bytes]]:
    """Attach strace to every thread of a process. It ends together with the process, or with the block."""
    command = ["strace", "-f", "-qq", "-o", str(output), *options, "-p", str(pid)]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as strace:
        try:
            # An injected fault may end the process, and so strace, before the first look.
            wait_until(lambda: strace.poll() == 0 or _all_traced(pid), what="strace on every thread")
            yield strace
        finally:
            strace.kill()


def _all_traced(pid: int) -> bool:
    try:
        statuses = [(task / "status").read_text(encoding="utf-8") for task in Path(f"/proc/{pid}/task").iterdir()]
    except FileNotFoundError, ProcessLookupError:  # a thread has just ended
        return False
    return all("TracerPid:\t0" not in status for status in statuses)
