"""Run a step of a build so that it gives way to a broker, and never outlives this process."""

import os
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

CHECK_SECONDS = 1  # in this time, a build grows by less than the memory that `headroom.TO_GO_ON` keeps free


def volunteer_for_oom_killer() -> None:
    """Make this process and its children the first that Linux kills if the memory runs out."""
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text("1000")


def lower_priority() -> None:
    """Let this process and its children use only the time that the processor and the disk have left."""
    os.nice(19)
    with suppress(AttributeError, OSError):  # only Linux has it, and derives the priority for disks from it
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))  # type: ignore[attr-defined, unused-ignore]


def is_running(pid: int) -> bool:
    """Return whether a process of this user exists."""
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True


def run(
    command: Sequence[str],
    *,
    folder: Path,
    variables: Mapping[str, str],
    log: Path,
    check: Callable[[], None],
    is_background: bool,
) -> int:
    """Run a command, and return its exit code. `check` is called while it runs, and stops it by raising an exception."""
    # The guard kills its process group when its input ends, which also happens if this process gets SIGKILL.
    guard = subprocess.Popen(["/bin/sh", "-c", "read line; kill -s KILL 0"], stdin=subprocess.PIPE, process_group=0)
    with guard, log.open("wb") as output:
        step = subprocess.Popen(  # noqa: S603
            command,
            cwd=folder,
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            process_group=guard.pid,
            # This process keeps its priority, so that it checks in time. It has no threads.
            preexec_fn=lower_priority if is_background else None,  # noqa: PLW1509
        )
        try:
            while True:
                with suppress(subprocess.TimeoutExpired):
                    return step.wait(CHECK_SECONDS)
                check()
        finally:
            guard.communicate()
            step.wait()
