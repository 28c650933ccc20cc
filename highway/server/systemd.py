"""Notifications to systemd (sd_notify): the broker is starting, ready, alive, or stopping.

Each is one datagram to `$NOTIFY_SOCKET`; without that variable nothing is sent. The event loop feeds the watchdog, and
only if the journal thread has responded since the last time. So systemd restarts the broker when either of them hangs.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Callable, Mapping
from functools import partial

from highway.tasks import Tasks

logger = logging.getLogger("highway.server")


class SystemdNotifier:
    """Sends notifications to systemd, if it started this process. `environment` is `os.environ`."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        address = environment.get("NOTIFY_SOCKET", "")
        self._address = "\0" + address[1:] if address.startswith("@") else address
        # Ignore the watchdog settings if they are meant for another process.
        is_watched = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        self._watchdog_s = int(environment.get("WATCHDOG_USEC") or 0) / 1e6 if is_watched else 0.0
        self._last_pulse = -1  # the value of `pulse` when the watchdog was last fed

    @property
    def is_supervised(self) -> bool:
        """Whether systemd waits for the notifications of this process."""
        return bool(self._address)

    def notify(self, *assignments: str) -> None:
        """Send assignments such as `READY=1`. If that fails, log a warning."""
        if not self._address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as opened:
                opened.setblocking(False)
                opened.sendto("\n".join(assignments).encode(), self._address)
        except OSError as error:
            logger.warning("can't send %s to systemd: %s", assignments[0], error.strerror)

    def feed_watchdog(
        self, loop: asyncio.AbstractEventLoop, tasks: Tasks, pulse: Callable[[], int], status: Callable[[], str]
    ) -> None:
        """Feed the watchdog four times per time-out, as long as the event loop runs and `pulse` returns new numbers."""
        if not self._address or not self._watchdog_s:
            return
        tasks.every(loop, "feed the watchdog", self._watchdog_s / 4, partial(self._feed, pulse, status)).call_now()

    def _feed(self, pulse: Callable[[], int], status: Callable[[], str]) -> None:
        current = pulse()
        if current != self._last_pulse:
            self._last_pulse = current
            self.notify("WATCHDOG=1", f"STATUS={status()}")
