"""The command line of the fuzz targets that need no broker: SECONDS [SEED]."""

import secrets
import sys
import time


def run_seeds(name, checks):
    """Call each check with one seed after another, and print which seeds have passed."""
    seconds = float(sys.argv[1]) if len(sys.argv) > 1 else 300.0
    first = seed = int(sys.argv[2]) if len(sys.argv) > 2 else secrets.randbits(32)
    ends_at = time.monotonic() + seconds / 10
    try:
        while time.monotonic() < ends_at:
            for check in checks:
                check(seed)
            seed += 1
    finally:
        print(f"{name}: the seeds from {first} and below {seed} have passed", flush=True)  # noqa: T201
