"""Records over HTTP while the disk can't be read: an error, and never an answer that looks complete."""

import asyncio
import errno
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientPayloadError, web
from aiohttp.test_utils import TestClient, TestServer

from highway.errors import StorageError
from highway.server.http import api as api_module
from highway.server.http.api import Api
from highway.server.http.problems import answer_problems
from highway.server.http.routes.events import events
from highway.server.http.routes.records import record, records
from highway.storage.disk.filesystem import FileSystem
from highway.storage.log import search
from highway.storage.log.reader import Loaded
from highway.storage.segment.segment import Segment
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.timing import PATIENCE_S

FRAMES, EACH = 3, 20


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    """A log of a few frames, none of which is in memory."""
    harness = BrokerHarness(tmp_path / "data")
    publisher = harness.connect("publisher")
    log = harness.storage.logs["other"]
    for _ in range(FRAMES):
        for _ in range(EACH):
            publisher.feed(packets.publish("a", b"x", qos=1, packet_id=1))
        harness.advance(1.0)
        log.drain()
        harness.settle()
    harness.storage._core.cache.discard_below(log.log_id, 1 << 60)
    return harness


def ask(harness: BrokerHarness, request: Callable[[TestClient[Any, Any]], Awaitable[None]]) -> None:
    """Serve the records of the harness's broker for as long as `request` takes."""

    async def serve() -> None:
        app = web.Application(middlewares=[answer_problems])
        api = Api(harness.broker, None, None, None)  # type: ignore[arg-type]
        app.router.add_get("/api/v1/logs/{log}/records", partial(records, api))
        app.router.add_get("/api/v1/logs/{log}/records/{offset}", partial(record, api))
        app.router.add_get("/api/v1/events", partial(events, api))

        async def turn() -> None:
            while True:
                harness.settle()
                await asyncio.sleep(0)

        turning = asyncio.create_task(turn())
        async with TestClient(TestServer(app)) as client:
            await request(client)
        turning.cancel()

    asyncio.run(serve())


def test_an_unreadable_log_is_answered_with_503(harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    async def request(client: TestClient[Any, Any]) -> None:
        for path in ("records", "records/3", "records?from=-5"):
            answer = await client.get(f"/api/v1/logs/other/{path}")
            assert answer.status == 503, path
            assert "can't be read now" in (await answer.json())["detail"]

    def fail(*_: object) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(FileSystem, "pread", fail)
    ask(harness, request)


def test_an_interrupted_answer_does_not_look_complete(harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    load_at = search.load_at

    def load_some(segments: Sequence[Segment], offset: int, *rest: Any, **options: Any) -> Loaded:
        if offset >= EACH:
            raise OSError(errno.EIO, "Input/output error")
        return load_at(segments, offset, *rest, **options)

    async def request(client: TestClient[Any, Any]) -> None:
        answer = await client.get("/api/v1/logs/other/records")
        assert answer.status == 200
        with pytest.raises(ClientPayloadError):
            await answer.read()

    monkeypatch.setattr(search, "load_at", load_some)
    ask(harness, request)


def test_events_end_while_their_log_can_not_be_read(harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object) -> None:
        raise StorageError("log other can't be read now")

    async def request(client: TestClient[Any, Any]) -> None:
        answer = await client.get("/api/v1/events?log=other")
        assert answer.status == 200
        monkeypatch.setattr(api_module, "batch_at", fail)
        harness.connect("late").feed(packets.publish("a", b"x", qos=1, packet_id=1))
        assert await asyncio.wait_for(answer.read(), PATIENCE_S) == b": keep-alive\n\n"

    ask(harness, request)


def test_the_totals_of_a_log_leave_out_what_can_not_be_read(harness: BrokerHarness, tmp_path: Path) -> None:
    harness.restart()
    log = harness.storage.logs["other"]
    for segment in log.writer.segments:
        segment.drop_index()
    (directory,) = tmp_path.glob("data/logs/other-*")
    directory.rename(tmp_path / "aside")
    assert log.totals().records == 0
    (tmp_path / "aside").rename(directory)
    assert log.totals().records == FRAMES * EACH
