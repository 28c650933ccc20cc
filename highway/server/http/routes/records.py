"""Stored records: many as JSON Lines, streamed while the log is read, or one by its offset."""

import asyncio
import contextlib
import json
import logging
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

from aiohttp import web

from highway.broker.extensions.replay_requests import parse_from
from highway.errors import OffsetError, OffsetNotFoundError, StorageError
from highway.exporting.rows import payload_members
from highway.foundations.record_fields import PAYLOAD
from highway.server.http.api import Api, log_filter_in
from highway.server.http.openapi import COUNT, FROM, LOG_TOPIC, json_of, operation, query
from highway.server.http.problems import Problem
from highway.storage import Record
from highway.storage_access.callbacks import batch_at, result_of

logger = logging.getLogger("highway.server")

# A chunk of the response is written once it has this many records or payload bytes. Chunks are small because a record
# may be as large as a packet, and stays in the write buffer while the client is slow.
RECORDS_PER_STEP = 250
BYTES_PER_STEP = 128 * 1024
# How often to check whether a throttled client has disconnected.
CHECK_INTERVAL_S = 1.0
MAX_RECORDS = 10_000_000
MAX_NUMBER = 2**63 - 1  # offsets and times are 64-bit numbers


@operation("get", "/api/v1/logs/{log}/records/{offset}", json_of("Record"))
async def record(api: Api, request: web.Request) -> web.Response:
    """Return one record."""
    feed = api.feed(request.match_info["log"])
    offset = parse_number(request.match_info["offset"], "offset")
    if offset >= feed.visible_end:
        api.broker.core.counters.offset_not_found += 1
        raise OffsetNotFoundError(feed.log.name, offset, feed.log.log_start_offset, feed.visible_end)
    try:
        record: Record = await result_of(partial(feed.log.fetch, offset))
    except OffsetError:
        api.broker.core.counters.offset_not_found += 1
        raise
    return web.json_response(record_as_json(api.broker.core.storage.time.dated(record)))


@operation(
    "get",
    "/api/v1/logs/{log}/records",
    json_of("Record", "application/jsonl"),
    query("from", f"{FROM}; default `earliest`"),
    query("until", "End, exclusive, in the same form; default: the current end of the log"),
    LOG_TOPIC,
    query("limit", "Maximum number", COUNT),
)
async def records(api: Api, request: web.Request) -> web.StreamResponse:
    """Stream stored records."""
    feed = api.feed(request.match_info["log"])
    topic_filter = log_filter_in(request)
    left = min(parse_number(request.query.get("limit", str(MAX_RECORDS)), "limit"), MAX_RECORDS)
    now_ms = api.broker.core.clock.now_ms()
    first = parse_from(request.query.get("from", "earliest").encode(), now_ms)
    until = parse_from(request.query.get("until", "latest").encode(), now_ms)
    starts, ends = await api.between(request, [feed], first, until, topic_filter)
    start, end = starts[feed], ends[feed]
    if start < end:  # read the first batch before sending the headers, so that an error gets a proper status
        await batch_at(feed.log, start, frozenset([topic_filter] if topic_filter else []))
    response = web.StreamResponse(headers={"Content-Type": "application/jsonl"})
    with contextlib.suppress(ConnectionError):  # the client has disconnected
        await response.prepare(request)
        try:
            async for lines in _lines(api.records(request, feed, range(start, end), topic_filter), left):
                await _throttle(api, request, 0)  # other requests of the address may have used up its rate
                await response.write(lines)
                await _throttle(api, request, len(lines))
        except StorageError as error:
            logger.error("HTTP: reading log %s failed: %s", feed.log.name, error)
            if request.transport is not None:
                request.transport.close()  # without the last chunk, so that the client notices the missing records
            return response
        await response.write_eof()
    return response


async def _throttle(api: Api, request: web.Request, size: int) -> None:
    """Charge `size` bytes to the client's address, and wait while the address exceeds `limits.catchup_bytes`.

    Raises ConnectionError if the client has disconnected.
    """
    name = f"\0http {request.remote}"  # the NUL keeps it apart from client ids
    wait_s = api.broker.core.charge_catchup(name, size)
    api.broker.core.counters.limited["catchup_bytes"] += wait_s > 0
    while wait_s:
        if request.transport is None:
            raise ConnectionError
        await asyncio.sleep(min(wait_s, CHECK_INTERVAL_S))
        wait_s = api.broker.core.charge_catchup(name, 0)


async def _lines(found: AsyncIterator[Record], left: int) -> AsyncIterator[bytes]:
    """Yield the first `left` records as JSON Lines, in chunks that suit one write."""
    lines: list[str] = []
    held = 0
    while left and (record := await anext(found, None)) is not None:
        lines.append(json.dumps(record_as_json(record), ensure_ascii=False) + "\n")
        held += len(record[PAYLOAD])
        left -= 1
        if len(lines) >= RECORDS_PER_STEP or held >= BYTES_PER_STEP:
            yield "".join(lines).encode()
            lines, held = [], 0
    if lines:
        yield "".join(lines).encode()


def parse_number(text: str, what: str) -> int:
    """Parse a non-negative integer, capped at MAX_NUMBER. Raises Problem for any other text."""
    if not (text.isascii() and text.isdigit()):
        raise Problem(400, f"no {what}", f"{what}={text!r} is not a whole number")
    return min(int(text[:30]), MAX_NUMBER)


def parse_flag(request: web.Request, name: str) -> bool:
    """Parse a `true`/`false` query parameter; return False if it is absent. Raises Problem for other values."""
    text = request.query.get(name, "false")
    if text not in ("true", "false"):
        raise Problem(400, "bad parameter", f"{name} must be true or false")
    return text == "true"


def record_as_json(record: Record) -> dict[str, Any]:
    """Return a record for the API, with `payload` if that is UTF-8 text and `payload_base64` otherwise."""
    offset, flags, timestamp_ms, topic_name, _, payload = record
    return {
        "offset": offset,
        "timestamp": timestamp_ms,
        "topic": topic_name.decode(),
        "qos": flags & 3,
        "retain": bool(flags & 4),
        **payload_members(payload),
    }
