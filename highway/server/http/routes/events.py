"""Live data: the overview and the tail of a log. The dashboard polls them, and `/api/v1/events` streams them.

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
from collections import deque
from typing import Any, cast

from aiohttp import web

from highway.broker.logs.feed import Feed
from highway.errors import StorageError
from highway.foundations.record_fields import PAYLOAD
from highway.mqtt.topics import has_wildcard
from highway.server.http import models
from highway.server.http.api import Api, log_filter_in
from highway.server.http.compressed import CompressibleStream
from highway.server.http.openapi import COUNT, FLAG, LOG_TOPIC, json_of, operation, query
from highway.server.http.problems import Problem
from highway.storage import Record
from highway.tasks import aligned_s

from .records import parse_flag, parse_number, record_as_json

STATE_INTERVAL_S = 1.0
TAIL_INTERVAL_S = 0.25
MAX_RECORDS = 100  # per interval; 400 a second are more than a person can read
# Newest records to read per interval. A filter that matches few records must not make the broker read all of them.
MAX_SCANNED = 2000
_MAX_SCANNED_FOR_TOPIC = 50_000  # one topic is found through the index, without looking at each record
MAX_BYTES = 1 << 18  # payload bytes per event or answer
_POLL_INTERVALS = 4  # the dashboard polls a tail once a second, so one answer may have the records of four intervals
_KEEP_ALIVE_INTERVALS = 20  # 5 s
# Without the second header, nginx holds events back until they fill its buffer.
_HEADERS = {"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"}


@operation("get", "/api/v1/overview", json_of("Overview"), query("history", "Also return `history` and `rates`", FLAG))
async def overview(api: Api, request: web.Request) -> web.Response:
    """Return the state of the broker that the dashboard shows."""
    answer: models.Overview = {"state": await api.sampler.state()}
    if parse_flag(request, "history"):
        answer["history"] = [list(sample) for sample in api.sampler.samples]
        answer["rates"] = api.sampler.rates()
    return web.json_response(answer)


@operation(
    "get",
    "/api/v1/logs/{log}/tail",
    json_of("LogTail"),
    query("offset", "`next_offset` of the previous answer; default: the current end of the log", COUNT),
    LOG_TOPIC,
)
async def tail(api: Api, request: web.Request) -> web.Response:
    """Return the newest records from an offset on, and skip the older ones if there are too many to show."""
    feed = api.feed(request.match_info["log"])
    end = feed.visible_end
    new = range(parse_number(request.query.get("offset", str(end)), "offset"), end)
    try:
        return web.json_response(await _newest(api, request, feed, new, log_filter_in(request), _POLL_INTERVALS))
    except ConnectionError:
        raise Problem(400, "cancelled", "the client has disconnected") from None


async def _newest(
    api: Api, request: web.Request, feed: Feed, new: range, topic_filter: bytes, intervals: int = 1
) -> models.LogTail:
    """Return the newest matching records with the offsets `new`. Raises ConnectionError and StorageError."""
    stored = range(max(new.start, feed.log.log_start_offset), new.stop)
    is_one_topic = topic_filter and not has_wildcard(topic_filter)
    scanned = stored[-(_MAX_SCANNED_FOR_TOPIC if is_one_topic else MAX_SCANNED) * intervals :]
    skipped = max(0, new.stop - new.start) - len(scanned)  # on a 32-bit system, `len(new)` may overflow
    shown: deque[Record] = deque()
    size = 0
    async for record in api.records(request, feed, scanned, topic_filter):
        shown.append(record)
        size += len(record[PAYLOAD])
        while len(shown) > MAX_RECORDS * intervals or (size > MAX_BYTES and len(shown) > 1):
            size -= len(shown.popleft()[PAYLOAD])
            skipped += 1
    records = cast("list[models.Record]", [record_as_json(record) for record in shown])
    return {"records": records, "skipped": skipped, "next_offset": new.stop}


@operation("get", "/api/v1/events", {"text/event-stream": {}}, query("log", "Follow this log"), LOG_TOPIC)
async def events(api: Api, request: web.Request) -> web.StreamResponse:
    """Stream `history` and `state` of the broker, or with `log` its new `records`, as server-sent events."""
    feed = api.feed(request.query["log"]) if "log" in request.query else None
    topic_filter = log_filter_in(request)
    begin = 0 if feed is None else feed.visible_end
    response = CompressibleStream(request, _HEADERS) if feed is None else web.StreamResponse(headers=_HEADERS)
    # The stream ends only if the client disconnects, or if the log can't be read.
    with contextlib.suppress(ConnectionError, StorageError):
        await response.prepare(request)
        if feed is None:
            await _stream_overview(api, response)
        else:
            await _stream_tail(api, request, response, feed, begin, topic_filter)
    return response


async def _stream_overview(api: Api, response: web.StreamResponse) -> None:
    await _send(response, "history", [*api.sampler.samples])
    await _send(response, "rates", api.sampler.rates())
    while True:
        await _send(response, "state", await api.sampler.state())
        await asyncio.sleep(aligned_s(api.broker.core.clock, STATE_INTERVAL_S))


async def _stream_tail(
    api: Api, request: web.Request, response: web.StreamResponse, feed: Feed, offset: int, topic_filter: bytes
) -> None:
    """Send new records from `offset` on, until the client disconnects."""
    for interval in itertools.count():
        new = range(offset, max(offset, feed.visible_end))
        found = await _newest(api, request, feed, new, topic_filter)
        if found["skipped"]:
            await _send(response, "skipped", found["skipped"])
        if found["records"]:
            await _send(response, "records", found["records"])
        elif interval % _KEEP_ALIVE_INTERVALS == 0:
            await response.write(b": keep-alive\n\n")  # so that both sides notice a lost connection
        offset = new.stop
        await asyncio.sleep(TAIL_INTERVAL_S)


async def _send(response: web.StreamResponse, event: str, value: Any) -> None:
    data = json.dumps(value, separators=(",", ":"))
    await response.write(f"event: {event}\ndata: {data}\n\n".encode())
