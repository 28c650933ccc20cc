"""Run processes in slow motion, so that ten busy nodes fit on one core, and each behaves as if it had its own.

With the factor 10, a process is a machine that is ten times slower: its monotonic clock runs at a tenth of the speed,
and it sleeps nine times as long as it has computed. A saturated node then needs a tenth of a core, and its timers and
batches keep their proportions. `slow_motion.c` does this; it needs Linux, glibc and a C compiler.
"""

import asyncio
import struct
import subprocess
import time
from pathlib import Path

__all__ = ["SlowMotion"]

SOURCE = Path(__file__).with_suffix(".c")
_CONTROL = struct.Struct("dd")  # `struct control` of the library


class SlowMotion:
    """The common clock of some processes. They run at full speed until `begin`, so that their start is quick."""

    def __init__(self, folder: Path, factor: float) -> None:
        self.factor = factor
        self._library = folder / "slow_motion.so"
        self._control = folder / "slow_motion.control"
        self._control.write_bytes(_CONTROL.pack(factor, 0))
        subprocess.run(["cc", "-O2", "-Wall", "-shared", "-fPIC", SOURCE, "-o", self._library, "-ldl"], check=True)

    def environment(self, *, clock_only: bool = False) -> dict[str, str]:
        """Return the variables for a process. With `clock_only`, it follows the clock, but computes at full speed."""
        variables = {"LD_PRELOAD": str(self._library), "SLOW_MOTION_FILE": str(self._control)}
        return variables | ({"SLOW_MOTION_CLOCK_ONLY": "1"} if clock_only else {})

    def begin(self) -> None:
        with self._control.open("r+b") as file:  # the processes have mapped the file, so it must not be truncated
            file.write(_CONTROL.pack(self.factor, time.monotonic()))

    def now_s(self) -> float:
        """Return a time that passes as slowly as that of the processes."""
        return time.monotonic() / self.factor

    async def sleep(self, slow_s: float) -> None:
        await asyncio.sleep(slow_s * self.factor)
