import time
from pathlib import Path
from typing import Any, Self

from tests.harness.broker_process import BrokerProcess

__all__ = ["CrashBroker"]


class CrashBroker(BrokerProcess):
    """A broker for crash tests. `data` may be on another file system."""

    def __init__(self, directory: Path, *, data: Path | None = None, **settings: Any) -> None:
        super().__init__(directory)
        self.data = data or self.data
        self.longest_start = 0.0  # seconds from the start of a process to `highway: ready`
        self.write_config(settings)

    def start(self) -> Self:
        started = time.monotonic()
        super().start()
        self.longest_start = max(self.longest_start, time.monotonic() - started)
        return self
