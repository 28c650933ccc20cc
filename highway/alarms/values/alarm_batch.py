"""Collect alarm messages, and store them atomically with the open alarms and the state of their sensors.

A sensor's state has all its fields, so it is stored once for a batch, not with each alarm. That is still atomic, because
all alarms of a topic go to one log, in one append.

Owner: the event loop, at the node that checks.
"""

from collections.abc import Callable

from pydantic_core import from_json

from highway.alarms.alarm import Alarm, encode_alarm
from highway.broker import Broker
from highway.errors import StorageError

from .open_alarms import OpenAlarm, OpenAlarms


class AlarmBatch:
    """The alarms that aren't stored yet. Call `store` in the same turn of the event loop as `add`."""

    def __init__(
        self, broker: Broker, open_alarms: OpenAlarms, put_of_sensor: Callable[[bytes], tuple[bytes, bytes | None]]
    ) -> None:
        """`put_of_sensor` returns the key and the value that store the current state of a topic."""
        self._meta = broker.core.storage.meta
        self._dispatcher = broker.dispatcher
        self._open = open_alarms
        self._put_of_sensor = put_of_sensor
        self._alarms: list[tuple[Alarm, dict[bytes, bytes | None]]] = []
        self._open_puts: dict[bytes, bytes | None] = {}  # the last value of each open alarm's key

    def __len__(self) -> int:
        return len(self._alarms)

    def add(self, alarm: Alarm, open_puts: dict[bytes, bytes | None]) -> None:
        """Add an alarm message, with its changes to the keys of the open alarms."""
        self._alarms.append((alarm, open_puts))
        self._open_puts |= open_puts

    def changes(self, key: bytes) -> bool:
        """Return whether the batch sets or deletes the key of an open alarm."""
        return key in self._open_puts

    def open_alarm(self, key: bytes) -> OpenAlarm | None:
        """Return the alarm that is open under this key once the batch is stored."""
        stored = self._open_puts[key] if key in self._open_puts else self._meta.get(key)
        return None if stored is None else OpenAlarm(*from_json(stored))

    def store(self) -> None:
        """Append the alarms. The batch must have all alarms of each evaluated reading.

        Raises StorageError if any alarm was refused.
        """
        alarms, self._alarms = self._alarms, []
        open_puts, self._open_puts = self._open_puts, {}
        sensor_puts: dict[bytes, tuple[bytes, bytes | None]] = {}  # by topic name
        refusal = None
        for alarm, puts_of_alarm in alarms:
            puts = list(puts_of_alarm.items())
            if alarm.sensor not in sensor_puts:
                sensor_puts[alarm.sensor] = self._put_of_sensor(alarm.sensor)
                puts.append(sensor_puts[alarm.sensor])
            try:
                self._dispatcher.add_own(alarm.topic_name, encode_alarm(alarm), puts)
            except StorageError as error:
                refusal = error  # go on, because the state of a sensor in another log already covers its later alarms
        self._dispatcher.buffer.flush()
        for key in open_puts:
            self._open.refresh(key)
        if refusal is not None:
            raise refusal
        if any(self._meta.get(key) != value for key, value in (*open_puts.items(), *sensor_puts.values())):
            raise StorageError("the log of the alarms has refused them")
