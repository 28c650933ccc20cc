"""A real broker on a machine whose wall clock and boots the test controls. The monotonic clock is the real one."""

import mmap
import os
import struct
import sys
import time
from pathlib import Path

from highway import clock
from highway.cli import main
from highway.foundations import kernel_clock
from tests.harness.broker_process import BrokerProcess

_STATE = struct.Struct("qqq")  # the wall clock minus the real one in ms, the number of the boot, and whether NTP works


class Machine(BrokerProcess):
    """Change `shift_ms`, `boots` and `has_ntp` with `set`."""

    def __init__(self, directory, **settings):
        directory.mkdir()
        super().__init__(directory, **settings)
        self.shift_ms, self.boots, self.has_ntp = 0, 0, True
        self._state = directory / "clock"
        self._state.write_bytes(bytes(_STATE.size))
        self.set()
        self.environment = {"CLOCK_FILE": str(self._state)}
        if self.fork_server is None:
            self.program = [sys.executable, "-m", __name__]
        else:
            self.module = __name__

    def set(self, **changes):
        vars(self).update(changes)
        with self._state.open("r+b", buffering=0) as file:
            file.write(_STATE.pack(self.shift_ms, self.boots, self.has_ntp))


def run(arguments):
    """Run `highway` with the clock in the file that CLOCK_FILE names."""
    with Path(os.environ["CLOCK_FILE"]).open("rb") as file:
        state = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    real_ns = time.time_ns

    def synchronised_ms():
        shift_ms, _, has_ntp = _STATE.unpack(state[:])
        return real_ns() // 1_000_000 + shift_ms if has_ntp else None

    time.time_ns = lambda: real_ns() + _STATE.unpack(state[:])[0] * 1_000_000
    time.time = lambda: time.time_ns() / 1e9
    clock.boot_id = lambda: f"boot {_STATE.unpack(state[:])[1]}"
    kernel_clock.synchronised_ms = synchronised_ms
    return main.run(arguments)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
