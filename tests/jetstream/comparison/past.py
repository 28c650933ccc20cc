"""A data directory whose logs have gaps of each reason, before, between and after their messages."""

import json

from highway.clock import SystemClock
from highway.storage import CORRUPTION, DISK, RETENTION, SKIPPED, UNCLEAN_STOP, Gap, LogSettings
from highway.storage.gaps import UnusedOffsets
from tests.storage.harness import StorageHarness

KINDS_OF_GAPS = [
    (Gap, UNCLEAN_STOP),
    (UnusedOffsets, UNCLEAN_STOP),
    (Gap, CORRUPTION),
    (Gap, RETENTION),  # as in a backup that a cluster's retention has overtaken
    (Gap, SKIPPED),
]
_BURSTS = 7
_STEP_S = 3600  # a copy never joins bursts that are this far apart, so both engines can trim between them


class _PastClock(SystemClock):
    behind_s = (_BURSTS + 1) * _STEP_S

    def now_ms(self):
        return super().now_ms() - self.behind_s * 1000

    def monotonic(self):
        return super().monotonic() - self.behind_s

    def synchronised_ms(self):
        return self.now_ms()


def reading(rng, time_ms, **more):
    return json.dumps({"ts": time_ms, "temp": rng.randrange(40), "hum": rng.randrange(50, 100), **more}).encode()


def add_gap(harness, name, kind, reason, length):
    """Leave a gap at the end of a log, and return it."""
    log = harness.log(name)
    gap = kind(log.log_end_offset, log.log_end_offset + length, reason, harness.clock.now_ms())
    log.skip_to(gap.to_offset)
    harness.settle()
    log.adopt_gap(gap)
    return gap


def store_past(directory, names, rng):
    """Fill a new data directory. Return the gaps of each log, and the times of the readings."""
    clock = _PastClock()
    harness = StorageHarness(DISK, clock=clock, directory=directory)
    harness.open([LogSettings(name, segment_bytes=1, compression="none") for name in names])
    gaps, times_ms = {name: [] for name in names}, []
    plans = {name: rng.sample([*KINDS_OF_GAPS, None, None], _BURSTS) for name in names}
    for burst in range(_BURSTS):
        clock.behind_s -= _STEP_S
        times_ms.append(clock.now_ms())
        for name in names:
            payloads = [reading(rng, times_ms[-1]) for _ in range(rng.randint(1, 4))]
            harness.store(name, *payloads, topic=f"{name}/{rng.randrange(2)}".encode())
            if (planned := plans[name][burst]) is not None:
                gaps[name].append(add_gap(harness, name, *planned, rng.choice([1, 3, 1000])))
            harness.log(name).drain()
        harness.checkpoint()
    harness.close()
    return gaps, times_ms
