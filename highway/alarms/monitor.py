"""Start and close the two engines of alarms together.

They are two because a wrong value is in a log, where it can be checked at any time, while an absence is in none.

Owner: the event loop.
"""

from collections.abc import Callable

from highway.broker import Broker
from highway.config import Settings

from .silence.watch import DeviceWatch
from .values.check import ValueAlarms


class Monitor:
    """The alarms of one broker. Create it before clients connect."""

    def __init__(self, broker: Broker, settings: Callable[[], Settings]) -> None:
        """`settings` returns those in force, which a reload changes."""
        self.devices = DeviceWatch(broker, settings)
        self.values = ValueAlarms(broker, settings)

    def use_entries(self) -> None:
        """Take the topic entries in force. Call it before a message is stored under new ones."""
        self.values.use_entries()

    def start(self) -> None:
        """Begin to watch the devices and to check the values."""
        self.devices.start()
        self.values.start()

    async def close(self) -> None:
        """Stop, and store the devices and how far the check has come. It may be called without a start."""
        await self.devices.close()
        await self.values.close()
