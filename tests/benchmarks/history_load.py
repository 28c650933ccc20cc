"""The seeded readings of the history benchmark: five fields that drift, follow the sun and have noise."""

import itertools
import math
import random
import time
from collections.abc import Iterator
from typing import NamedTuple

DAY_S = 86_400
END_S = int(time.time()) // DAY_S * DAY_S
BATCH = 20_000

Reading = tuple[bytes, int, tuple[float, ...]]  # topic, time in seconds, (temp, hum, pressure, battery, rssi)


class Site(NamedTuple):
    """Sensors that share a log. With `backfills`, one in fifty sends its second day after all other readings."""

    name: str
    sensors: int
    interval_s: int
    days: int
    backfills: bool = False

    @property
    def total(self) -> int:
        return self.sensors * self.days * DAY_S // self.interval_s

    def topic(self, number: int) -> str:
        return f"{self.name}/sensor-{number:04}/air"

    def batches(self) -> Iterator[list[Reading]]:
        """Yield all readings in the order of arrival."""
        readings = self._readings()
        while batch := list(itertools.islice(readings, BATCH)):
            yield batch

    def _readings(self) -> Iterator[Reading]:
        rng = random.Random(self.name)
        samples = [rng.gauss(0, 1) for _ in range(1 << 16)]

        def noise(deviation: float) -> float:
            return deviation * samples[rng.getrandbits(16)]

        def drifted(value: float, mean: float, deviation: float) -> float:
            return value + (mean - value) / 4000 + noise(deviation * math.sqrt(self.interval_s / 60))

        topics = [self.topic(number).encode() for number in range(self.sensors)]
        phases_s = sorted(rng.randrange(self.interval_s) for _ in topics)
        levels = [(rng.uniform(16, 26), rng.uniform(35, 60), 1010.0, rng.uniform(-95, -55)) for _ in topics]
        start_s, backfill = END_S - self.days * DAY_S, []
        for round_s in range(start_s, END_S, self.interval_s):
            sun, day = math.sin(round_s % DAY_S / DAY_S * math.tau), (round_s - start_s) // DAY_S
            for number, topic in enumerate(topics):
                temp, hum, pressure, rssi = levels[number]
                temp, hum, pressure = drifted(temp, 21, 0.02), drifted(hum, 48, 0.06), drifted(pressure, 1010, 0.05)
                levels[number] = temp, hum, pressure, rssi
                air = temp + 2 * sun + noise(0.02), hum - 5 * sun + noise(0.1), pressure + noise(0.04)
                battery = 3.1 - day / 1200 + noise(0.003)
                reading = topic, round_s + phases_s[number], (*air, battery, round(rssi + noise(1.5)))
                if self.backfills and day == 1 and number % 50 == 1:
                    backfill.append(reading)
                else:
                    yield reading
        yield from backfill
