"""Stream every published value of a field, from messages and histories, for the downloads of a chart.

Each run of readings is sent as soon as it is found, so the broker's memory doesn't grow with the range.
"""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from functools import partial

from aiohttp import web

from highway.errors import StorageError
from highway.foundations.turns import Turns
from highway.history.search import Requester, RunSearch
from highway.readings.published import Published, PublishedField
from highway.readings.reducers import Steps
from highway.readings.runs import Run
from highway.readings.selection import NO_END, Period
from highway.readings.times import CLOCK_TOLERANCE_MS
from highway.server.http import models
from highway.server.http.api import Api, topic_filter_in
from highway.server.http.compressed import CompressibleStream
from highway.server.http.openapi import FROM, json_of, operation, query
from highway.server.http.problems import Problem

from .history import field_in
from .last_values import is_gone
from .records import BYTES_PER_STEP, RECORDS_PER_STEP
from .steps import DAY_START, STEP_FORMS, TIME_ZONE, position_in, steps_in

logger = logging.getLogger("highway.server")

MAX_STALL_S = 30.0  # a client that stops reading for this long loses its query slot, which charts need too


@operation(
    "get",
    "/api/v1/published",
    json_of("PublishedValues", "application/jsonl"),
    query("topic", "Topic name, or a filter with wildcards", required=True),
    query("field", "Field of the payload, such as `gps.lat`, or `.` for a bare value", required=True),
    query("from", f"{FROM}; default `earliest`. `time_zone` and `day_start` set when a day starts"),
    query("until", "End, exclusive, in the same form; default: the current end, without readings dated in the future"),
    query("step", f"Omit values that are known not to be the last of their step: {STEP_FORMS}"),
    TIME_ZONE,
    DAY_START,
)
async def published_values(api: Api, request: web.Request) -> web.StreamResponse:
    """Stream every value of a field as it was published, numbers and texts alike."""
    now_ms = api.broker.core.clock.now_ms()
    field = field_in(request, "field")
    if field is None:
        raise Problem(400, "no field", "field is missing: write speed_kmh, gps.lat, axles.0 or .")
    start = position_in(request, "from", "earliest", now_ms)
    end = position_in(request, "until", "latest", now_ms)
    period = Period.between(start, end)
    if period.until_ms == NO_END:  # future readings, such as forecasts, need an explicit `until`
        period = period._replace(until_ms=now_ms + CLOCK_TOLERANCE_MS + 1)
    requester = Requester(partial(is_gone, request), partial(api.between, request))
    search = RunSearch(api.broker, requester, topic_filter_in(request), start, end, None)
    async with aclosing(_lines(search, field, period, steps_in(request))) as lines, api.queries:
        return await _send(request, lines)


async def _send(request: web.Request, lines: AsyncGenerator[models.PublishedValues]) -> web.StreamResponse:
    response = CompressibleStream(request, {"Content-Type": "application/jsonl"})
    turns = Turns()
    try:
        async for line in lines:
            await response.prepare(request)  # only now, so that an error before the first line gets a proper status
            async with asyncio.timeout(MAX_STALL_S):
                await response.write(f"{json.dumps(line)}\n".encode())
            await turns.give_way()
    except (ConnectionError, StorageError, TimeoutError) as error:
        if not response.prepared:
            raise
        if isinstance(error, StorageError):
            logger.error("HTTP: reading the values of a download failed: %s", error)
        if request.transport is not None:
            request.transport.abort()  # without the last chunk, so that the client notices the missing values
    return response


async def _lines(search: RunSearch, field: str, period: Period, steps: Steps) -> AsyncGenerator[models.PublishedValues]:
    async with aclosing(search.runs()) as runs:
        async for topic, run, description in runs:
            values = _values_in(run.within(*period), PublishedField(field, description), steps)
            while some := _next_values(values):
                yield {"topic": topic.decode(), "values": some}
    yield {"damaged": search.damaged, "complete": not search.is_outdated}


def _values_in(run: Run, field: PublishedField, steps: Steps) -> Iterator[models.PublishedValue]:
    if steps.length_ms is None:
        yield from map(_as_json, field.values(run))
        return
    for start_ms, value in field.last_values(run, steps):
        members = _as_json(value)
        members["step"] = start_ms
        yield members


def _as_json(value: Published) -> models.PublishedValue:
    members: models.PublishedValue = {"time": value.time_ms}
    if value.is_number:
        members["number"] = value.text
    else:
        members["text"] = value.text
    if value.unit is not None:
        members["unit"] = value.unit
    return members


def _next_values(values: Iterator[models.PublishedValue]) -> list[models.PublishedValue]:
    """Take the values for one line. A text may be as large as a packet, so the size counts too."""
    taken, size = [], 0
    for value in values:
        taken.append(value)
        size += len(value.get("text", ""))
        if len(taken) >= RECORDS_PER_STEP or size >= BYTES_PER_STEP:
            break
    return taken
