"""Send the alarms of silent sensors: at one node of a cluster, and a few in each turn of the event loop.

Owner: the event loop.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from itertools import islice

from highway.alarms.alarm import Alarm
from highway.alarms.duty import STEP_ALARMS, is_in_charge
from highway.broker import Broker
from highway.broker.devices import Device
from highway.broker.operations.broker_uptime import Uptime
from highway.callbacks import result_of
from highway.storage import Durability

from .raised import SilenceAlarms


class Evaluation:
    """Evaluates sensors for silence as of `now_ms`. In its methods, `limit_ms` is the sensor's `silent_after`."""

    def __init__(self, alarms: SilenceAlarms, uptime: Uptime, now_ms: int, resolution_ms: int) -> None:
        self.now_ms = now_ms
        self._alarms = alarms
        self._noted_ms = now_ms - resolution_ms  # a device's `last_ms` may lag its last message by the resolution
        self._silent_before_ms = cache(uptime.silent_before_ms)

    def change_of(self, device: Device, limit_ms: int) -> Alarm | None:
        """Return the alarm or the all-clear that is due for a sensor, if there is one."""
        return self._alarms.change_of(device, limit_ms, self.now_ms, self._silent_before_ms(limit_ms, self._noted_ms))

    def deadline_ms(self, device: Device, limit_ms: int) -> int:
        """Return when to evaluate a sensor again. It has no silence alarm, and none can fire before that time."""
        # After the clock was set back, the next message has an earlier time than the last one.
        overdue_ms = min(device.last_ms, self.now_ms) + limit_ms
        if overdue_ms >= self.now_ms:
            return overdue_ms
        # The sensor is overdue, but the broker hasn't been up long enough to call it silent. Halve the wait until it
        # ends before the alarm is due.
        wait_ms = limit_ms
        while wait_ms and device.last_ms < self._silent_before_ms(limit_ms, self._noted_ms + wait_ms):
            wait_ms //= 2
        return self.now_ms + wait_ms


class AlarmSender:
    """Decides which alarms are due, and stores them. Its coroutines raise StorageError."""

    def __init__(self, broker: Broker) -> None:
        self._core = broker.core
        self.alarms = SilenceAlarms(broker.core, broker.dispatcher)
        self.listening = Uptime(broker.core)

    def evaluation(self, now_ms: int) -> Evaluation:
        """Return an `Evaluation` that checks sensors for silence as of `now_ms`."""
        return Evaluation(self.alarms, self.listening, now_ms, round(self._core.devices.resolution_s * 1000))

    async def send(self, names: Sequence[bytes], change_of: Callable[[bytes], Alarm | None]) -> None:
        """Publish the alarm that `change_of` returns for each topic, if any.

        Each alarm is computed and stored in the same turn of the event loop, so no message can arrive in between.
        """
        for start in range(0, len(names), STEP_ALARMS):
            await asyncio.sleep(0)
            if changes := list(filter(None, map(change_of, names[start : start + STEP_ALARMS]))):
                self.alarms.send(changes)
                # Sync after each step, so that subscribers don't get all the alarms in a single turn.
                await result_of(partial(self._core.storage.after, Durability.SAFE))

    async def end(self, is_unwatched: Callable[[bytes], bool]) -> bool:
        """End the alarms of silent topics that are no longer watched; return whether there were any."""
        names = await _select(self.alarms.raised(), is_unwatched)
        if names and await is_in_charge(self._core):
            await self.send(names, partial(self.alarms.end_of, now_ms=self._core.clock.now_ms()))
        return bool(names)


async def _select(names: Iterable[bytes], is_wanted: Callable[[bytes], bool]) -> list[bytes]:
    found: list[bytes] = []
    left = iter(names)
    while step := list(islice(left, STEP_ALARMS)):
        found += filter(is_wanted, step)
        await asyncio.sleep(0)
    return found
