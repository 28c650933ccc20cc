"""A whole broker in this process, on a clock that stands still, and a web server for its sinks."""

import asyncio
import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import urlencode

import uvloop

from highway.server import lifecycle
from tests.harness import packets
from tests.harness.commands import CommandResult, run_at
from tests.harness.http import Response, request
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S
from tests.history.edited_site import EditedSite
from tests.sinks.servers import WebServer

# In the past, because commands see the real time. Summer time begins five days later in the sensors' zone.
START_MS = 1000 * int(datetime(2025, 3, 25, tzinfo=UTC).timestamp())


class StillClock:
    boot = "first"
    skipped_s = 0

    def now_ms(self) -> int:
        return START_MS + 1000 * self.skipped_s

    def monotonic(self) -> float:
        return 1000.0 + self.skipped_s


class _Lines(BufferingHandler):
    """The broker's log lines, with the two members of `caplog` that `EditedSite` uses."""

    @property
    def messages(self) -> list[str]:
        return [record.getMessage() for record in self.buffer]

    def clear(self) -> None:
        self.flush()


class Site(EditedSite):
    def __init__(self, directory: Path, runner: asyncio.Runner, lines: _Lines, web: WebServer) -> None:
        super().__init__(directory, runner, lines)
        self.clock = StillClock()
        self.lines, self.web = lines, web

    def stop(self) -> None:
        super().stop()
        self.clock.skipped_s += 1  # or the next start would put the time of the storage a millisecond ahead

    def skip_to(self, time_ms: int) -> None:
        assert time_ms >= self.clock.now_ms()
        self.clock.skipped_s = (time_ms - START_MS) // 1000

    def send(self, messages: list[tuple[str, Any]]) -> list[int]:
        """Publish a message each second, with QoS 1, and return the arrival times."""

        def send_all() -> Iterator[int]:
            with RawClient.connected(self.files.port, "sensors") as client:
                for topic, content in messages:
                    self.clock.skipped_s += 1
                    client.socket.sendall(packets.publish(topic, json.dumps(content).encode(), qos=1, packet_id=1))
                    assert client.socket.recv(4) == packets.ack(0x40, 1)
                    yield self.clock.now_ms()
            self.clock.skipped_s += 1  # so that the last value has held for some time

        return self._run(asyncio.to_thread(list, send_all()))

    def ask(self, route: str, **parameters: Any) -> Response:
        path = f"/api/v1/{route}?{urlencode(parameters)}"
        return self._run(asyncio.to_thread(request, self.files.data / "admin.sock", path))

    def command(self, *words: str) -> CommandResult:
        return self._run(asyncio.to_thread(run_at, self.files, *words))  # a command may ask the broker

    def catch_up(self) -> None:
        """Wait until the alarms and the sinks have read all messages."""
        self._run(asyncio.wait_for(self._catch_up(), PATIENCE_S))

    async def _catch_up(self) -> None:
        while await self.reloader.bridges.monitor.values.check():  # noqa: ASYNC110  each call does some work
            await asyncio.sleep(0)
        for sink in self.reloader.bridges.by_name.values():
            await sink.positions.look_for_logs()
            while sink.lag_records:
                sink._wake.set()  # it would look again after a real second
                await asyncio.sleep(0.005)

    def take_rows(self) -> list[tuple[str, dict[str, Any]]]:
        """Return (sink, row) for the rows that have been posted since the last call."""
        posts, self.web.taken = self.web.taken, []
        return [(post.path.removeprefix("/"), row) for post in posts for row in json.loads(post.body)]


@contextmanager
def running_site(directory: Path) -> Iterator[Site]:
    lines, logger = _Lines(capacity=1 << 30), logging.getLogger("highway")
    with (
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
        WebServer() as web,
        patch.object(logger, "handlers", [lines]),
        patch.object(logger, "propagate", new=False),
        patch.object(lifecycle, "SystemClock", lambda: site.clock),
    ):
        site = Site(directory, runner, lines, web)
        try:
            yield site
        finally:
            site.stop()
