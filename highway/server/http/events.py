"""`/api/v1/events`: live data for the dashboard, as server-sent events.

    event: history   once: [[time_ms, received, sent, dropped], ...] of the last hour, counted since the start
    event: rates     once: messages a second by log, over the last minute
    event: state     once a second: the whole overview
    event: records   with `?log=`: new records of that log, at most MAX_RECORDS in each interval
    event: skipped   with `?log=`: how many records of the interval are left out because there were too many

New records are polled from the log four times a second, so a stream adds no work to the delivery of messages.
"""

import asyncio
import contextlib
import itertools
import json
from typing import Any

from aiohttp import web

from highway.broker.logs.feed import Feed
from highway.errors import StorageError
from highway.record_fields import PAYLOAD
from highway.tasks import aligned_s

from .api import Api, log_filter_in
from .compressed import CompressibleStream
from .openapi import LOG_TOPIC, operation, query
from .records import record_as_json

STATE_INTERVAL_S = 1.0
TAIL_INTERVAL_S = 0.25
MAX_RECORDS = 100  # per interval; 400 a second are more than a person can read
# Newest records to read per interval. A filter that matches few records must not make the broker read all of them.
MAX_SCANNED = 2000
MAX_BYTES = 1 << 18  # payload bytes per interval
_KEEP_ALIVE_INTERVALS = 20  # 20 intervals are 5 s; the dashboard gives up on a stream that is silent for 15 s
# Without the second header, nginx holds events back until they fill its buffer.
_HEADERS = {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}


@operation("get", "/api/v1/events", {"text/event-stream": {}}, query("log", "Follow this log"), LOG_TOPIC)
async def events(api: Api, request: web.Request) -> web.StreamResponse:
    """Stream `history` and `state` of the broker, or with `log` its new `records`, as server-sent events."""
    feed = api.feed(request.query["log"]) if "log" in request.query else None
    topic_filter = log_filter_in(request)
    begin = 0 if feed is None else feed.visible_end
    response = CompressibleStream(request, _HEADERS) if feed is None else web.StreamResponse(headers=_HEADERS)
    # The stream ends only if the client disconnects, or if the log can't be read. Then the dashboard connects again.
    with contextlib.suppress(ConnectionError, StorageError):
        await response.prepare(request)
        if feed is None:
            await _overview(api, response)
        else:
            await _tail(api, request, response, feed, begin, topic_filter)
    return response


async def _overview(api: Api, response: web.StreamResponse) -> None:
    await _send(response, "history", [*api.sampler.samples])
    await _send(response, "rates", api.sampler.rates())
    while True:
        await _send(response, "state", await api.sampler.state())
        await asyncio.sleep(aligned_s(api.broker.core.clock, STATE_INTERVAL_S))


async def _tail(
    api: Api, request: web.Request, response: web.StreamResponse, feed: Feed, offset: int, topic_filter: bytes
) -> None:
    """Send new records from `offset` on, until the client disconnects."""
    for interval in itertools.count():
        new = range(offset, max(offset, feed.visible_end))
        scanned = new[-MAX_SCANNED:]
        found = [record async for record in api.records(request, feed, scanned, topic_filter)]
        sizes = itertools.accumulate(len(record[PAYLOAD]) for record in reversed(found[-MAX_RECORDS:]))
        shown = found[-max(1, sum(size <= MAX_BYTES for size in sizes)) :]
        if skipped := len(new) - len(scanned) + len(found) - len(shown):
            await _send(response, "skipped", skipped)
        if shown:
            await _send(response, "records", [record_as_json(record) for record in shown])
        elif interval % _KEEP_ALIVE_INTERVALS == 0:
            await response.write(b": keep-alive\n\n")  # so that both sides notice a lost connection
        offset = new.stop
        await asyncio.sleep(TAIL_INTERVAL_S)


async def _send(response: web.StreamResponse, event: str, value: Any) -> None:
    data = json.dumps(value, separators=(",", ":"))
    await response.write(f"event: {event}\ndata: {data}\n\n".encode())
