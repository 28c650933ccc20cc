"""The physical side: sensors, what they truly measure, and how their firmware writes it into payloads."""

from dataclasses import dataclass, field
from datetime import datetime
from itertools import count
from random import Random
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
ZONE = ZoneInfo("Europe/Berlin")
LOCAL_FORMAT = "%d.%m.%Y %H:%M"
BROKEN = -9999  # what a broken probe sends, with any firmware


class Encoding(NamedTuple):
    """Where a firmware puts a field. The value is `sent * scale + add`."""

    path: str
    scale: float = 1
    add: float = 0


class Quantity(NamedTuple):
    unit: str
    encodings: tuple[Encoding, ...]
    usual: tuple[int, int] | None = None  # None for a counter
    valid: tuple[int, int] | None = None
    above: int | None = None  # the threshold of its alarm


QUANTITIES = {
    "temp": Quantity(
        "°C",
        (Encoding("temp", 0.1), Encoding("temp"), Encoding("bme.t", 0.01), Encoding("kelvin", 1, -273.15)),
        usual=(15, 45),
        valid=(-50, 80),
        above=30,
    ),
    "wind": Quantity("m/s", (Encoding("wind", 0.1), Encoding("kmh", 1 / 3.6), Encoding("wind")), usual=(1, 20)),
    "kwh": Quantity("kWh", (Encoding("kwh", 0.001), Encoding("kwh"), Encoding("total.wh", 0.001))),
    "level": Quantity(
        "cm",
        (Encoding("level", 0.1), Encoding("level"), Encoding("distance", -0.1, 420)),
        usual=(85, 115),
        valid=(0, 400),
        above=100,
    ),
}
# The filter, the fields and the number of sensors of each kind.
KINDS = {
    "weather": ("road/+/weather", ("temp", "wind"), 3),
    "meter": ("meter/+", ("kwh",), 2),
    "tank": ("tank/+", ("level",), 2),
}


@dataclass(eq=False)
class Reading:
    number: int  # also in the payload, as `n`, which no entry describes
    time_ms: int
    values: dict[str, float | None]  # the true values; None if the probe was broken, or the period is bad
    sent: dict[str, Any]
    arrival_ms: int | None = None  # None while it is in the sensor's buffer


class Family:
    """The sensors of one kind."""

    def __init__(self, kind: str, rng: Random) -> None:
        self.kind = kind
        self.topic_filter, self.fields, size = KINDS[kind]
        self.only_changes = kind == "tank"
        self.clock = rng.choice([None, "unix", "unix", "local"])
        self.sends_lists = self.clock is not None and not self.only_changes and rng.random() < 0.3
        self.units = {name: QUANTITIES[name].unit for name in self.fields}
        self.factors = dict.fromkeys(self.fields, 1.0)  # from the quantity's unit to the one in `units`
        firmware = {name: rng.choice(QUANTITIES[name].encodings) for name in self.fields}
        self.sensors = [Sensor(self, self.topic_filter.replace("+", name), firmware) for name in "abc"[:size]]

    def change_unit(self, name: str, unit: str, factor: float) -> None:
        """Express all values of a field, those of the past too, in another unit."""
        self.units[name] = unit
        self.factors[name] *= factor
        for sensor in self.sensors:
            for reading in sensor.readings:
                if reading.values[name] is not None:
                    reading.values[name] *= factor


@dataclass(eq=False)
class Sensor:
    family: Family
    topic: str
    firmware: dict[str, Encoding]
    errors: dict[str, float] = field(default_factory=dict)  # by how much each probe reads too high
    readings: list[Reading] = field(default_factory=list)
    bad_periods: list[tuple[str, range]] = field(default_factory=list)
    is_offline: bool = False

    def __post_init__(self) -> None:
        self._numbers = count(1)
        self._counter = 26_000.0

    def measure(self, time_ms: int, rng: Random) -> None:
        number = next(self._numbers)
        sent, values = {"n": number}, {}
        if self.family.clock == "unix":
            sent["ts"] = time_ms // 1000
        elif self.family.clock == "local":
            sent["at"] = datetime.fromtimestamp(time_ms // 1000, ZONE).strftime(LOCAL_FORMAT)
        for name, encoding in self.firmware.items():
            value = self._true_value(QUANTITIES[name], rng)
            if value is None:
                values[name], raw = None, BROKEN if encoding.scale > 0 else -BROKEN
            else:
                values[name] = value * self.family.factors[name]
                raw = round((value + self.errors.get(name, 0) - encoding.add) / encoding.scale, 7)
            outer, _, inner = encoding.path.partition(".")
            sent[outer] = {inner: raw} if inner else raw
        self.readings.append(Reading(number, time_ms, values, sent))

    def _true_value(self, quantity: Quantity, rng: Random) -> float | None:
        if quantity.usual is None:
            self._counter += rng.randrange(1, 50) / 10
            return self._counter
        if quantity.valid and rng.random() < 0.08:
            return None
        return rng.randrange(*quantity.usual) + rng.choice([0.25, 0.75])  # never exactly a threshold

    def messages(self, rng: Random) -> list[list[Reading]]:
        """Return the buffered readings, in the order and the groups in which the sensor uploads them."""
        waiting = [reading for reading in self.readings if reading.arrival_ms is None]
        size = 2 if self.family.sends_lists else 1
        messages = [waiting[start : start + size] for start in range(0, len(waiting), size)]
        if messages and rng.random() < 0.5:
            messages.insert(0, messages.pop())
        return messages

    def payload_of(self, message: list[Reading]) -> dict[str, Any]:
        return {"samples": [reading.sent for reading in message]} if self.family.sends_lists else message[0].sent

    def find_error(self, name: str, error: float, from_ms: int) -> None:
        """A reference instrument shows that a probe has read too high by a further `error` since some time."""
        self.errors[name] = self.errors.get(name, 0) + error
        for reading in self.readings:
            if reading.time_ms >= from_ms and reading.values[name] is not None:
                reading.values[name] -= error * self.family.factors[name]

    def find_nonsense(self, name: str, period: range) -> None:
        """It turns out that a probe has measured nothing real in a period."""
        self.bad_periods.append((name, period))
        for reading in self.readings:
            if reading.time_ms in period:
                reading.values[name] = None
