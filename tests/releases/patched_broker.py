"""The `module` of a forked broker that waits less, and whose wall clock can start at another time."""

import os
import time

from highway.alarms.values import check
from highway.cli import main
from highway.server.access import authenticator

START_MS = "WALL_CLOCK_START_MS"  # an optional environment variable


def run(arguments: list[str]) -> int:
    check.CHECK_S = 0.02
    authenticator.FAILURE_DELAY_S = 0
    if START_MS in os.environ:
        real_ns = time.time_ns
        shift_ns = int(os.environ[START_MS]) * 1_000_000 - real_ns()
        time.time_ns = lambda: real_ns() + shift_ns
    return main.run(arguments)
