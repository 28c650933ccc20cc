"""The numbers that topics have had, as a chart needs them.

A query has limits for its memory and its time, ends when its client disconnects, and lets the event loop serve MQTT
clients after each millisecond.
"""

import json
import re
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

from aiohttp import web

from highway.broker.descriptions import Description
from highway.broker.extensions.replay_requests import parse_from
from highway.broker.logs.feed import Feed
from highway.callbacks import scan
from highway.config.units import parse_duration
from highway.mqtt.topics import has_wildcard
from highway.readings.decoding import FIELD_PATTERN, Decoder, as_columns, parse_payload
from highway.readings.selection import MAX_LEAD_MS, NO_END, Period, Selection, searched
from highway.readings.series import AGGREGATES, Series, Stepped, Thinned, Unthinned
from highway.readings.times import CLOCK_TOLERANCE_MS, zone_named
from highway.record_fields import OFFSET, PAYLOAD
from highway.storage import Record

from .api import Api, topic_filter_in
from .last_values import RecentSearch, limited
from .openapi import COUNT, FROM, json_of, list_of, operation, query
from .problems import Problem
from .records import parse_number
from .turns import Turns, in_turns

MAX_POINTS = 10_000  # of a series without a step
MAX_SERIES = 10_000
MAX_INTERVALS = 250_000  # of all series together, about 200 bytes each
MAX_TOPIC_BYTES = 32 * 1024 * 1024  # each point of an answer may repeat its topic
MAX_QUERY_S = 60.0
# How far the clock of a gateway may be ahead. With a day, the chart of an hour would read 25 times as much.
_GATEWAY_LEAD_MS = 3_600_000
_STEP_RECORDS = 250  # decoded, or encoded as points, at once
_STEP_BYTES = 128 * 1024
_ASK_FOR_LESS = "use a longer step, fewer points, a shorter range or a narrower filter; or `highway query`"

_PARAMETERS = (
    query("topic", "Topic name, or a filter with wildcards: each topic is a series of its own", required=True),
    query(
        "field",
        "Field of the payload, such as `gps.lat`, or `.` for a bare value; default: the first number of the topic",
    ),
    query("from", f"{FROM}; default `earliest`"),
    query("until", "End, exclusive, in the same form; default: the current end, without readings dated in the future"),
    query(
        "points",
        "Without `step` and `aggregate`: maximum number of points of a series, or `all`; default 1000",
        {"anyOf": [COUNT, {"enum": ["all"]}]},
    ),
    query("step", "One point for each such time, such as `15m`"),
    query("time_zone", "Zone in which steps begin at midnight, such as `Europe/Berlin`; default UTC"),
    query("aggregate", "Value of a step, or of the whole range; default `mean`", {"enum": list(AGGREGATES)}),
    query("time_field", "Field with the time of a reading, or `$commit_ms`; default: that of the topic entry"),
)


class _Query:
    """One request for history, and the series that it has found."""

    def __init__(self, api: Api, request: web.Request) -> None:
        """Check the parameters. Raises Problem or MqttError."""
        options, now_ms = request.query, api.broker.core.clock.now_ms()
        self._api, self._request = api, request
        self.topic_filter = topic_filter_in(request)
        self._start = parse_from(options.get("from", "earliest").encode(errors="replace"), now_ms)
        self._end = parse_from(options.get("until", "latest").encode(errors="replace"), now_ms)
        self.period = Period.between(self._start, self._end)
        self._field, self._time_field = _field_in(request, "field"), _field_in(request, "time_field")
        points = options.get("points", "1000")
        self._most = None if points == "all" else min(parse_number(points, "points"), MAX_POINTS)
        self._step_ms = _parse_step(options["step"]) if options.get("step") else None
        self._aggregate = options.get("aggregate") or ("mean" if self._step_ms else None)
        if self._aggregate not in (None, *AGGREGATES):
            raise Problem(400, "no aggregate", f"aggregate={self._aggregate!r} is none of {', '.join(AGGREGATES)}")
        try:
            self._zone = zone_named(options.get("time_zone") or None)
        except ValueError as error:
            raise Problem(400, "no time zone", f"time_zone: {error}") from None
        self._counts_messages = self._aggregate == "count" and self._field is None
        self._horizon_ms = now_ms + CLOCK_TOLERANCE_MS
        self._default_fields: dict[bytes, str | None] = {}
        self._turns = Turns()
        self._start_over()

    def _start_over(self) -> None:
        self.series: dict[bytes, Series] = {}
        self.future = 0  # readings that are dated in the future
        self.undated = 0  # messages without a valid time in the time field
        self._intervals = 0
        self._topic_bytes = 0

    async def run(self) -> None:
        """Read the logs. Raises Problem at a limit, and if the client has disconnected."""
        async with limited(self._api, MAX_QUERY_S, _ASK_FOR_LESS):
            logs = self._api.broker.logs
            feeds = sorted(logs.holding([self.topic_filter]), key=lambda feed: feed.log.log_start_offset)
            await self._read_logs(feeds)
            if self._field is None and not self._counts_messages and await self._has_wrong_fields(feeds):
                self._start_over()
                await self._read_logs(feeds)

    async def _has_wrong_fields(self, feeds: list[Feed]) -> bool:
        """Find the default field of each topic, and return whether a series has taken another one.

        Only reading the range tells its topics. So a series begins with the field of its first message, which mostly is
        the same.
        """
        guessed = {topic: found.field for topic, found in self.series.items() if found.field is not None}
        recent = await RecentSearch(self._api, self._request, with_numbers=guessed).run(feeds, self.series)
        async for topic, readings in in_turns(recent.items()):
            self._default_fields[topic] = self.series[topic].field = readings.default_field
        return any(self.series[topic].field != field for topic, field in guessed.items())

    async def _read_logs(self, feeds: list[Feed]) -> None:
        api, core = self._api, self._api.broker.core
        descriptions = [core.settings.description_of(feed.log.name).timed_by(self._time_field) for feed in feeds]
        lead_ms = MAX_LEAD_MS if any(one.time_field for one in descriptions) else _GATEWAY_LEAD_MS
        start, end = searched(self._start, self._end, self._time_field, lead_ms)
        starts = await api.starts(self._request, feeds, start, self.topic_filter)
        ends = await api.starts(self._request, feeds, end, self.topic_filter)
        for feed, description in zip(feeds, descriptions, strict=True):
            offsets = range(max(starts[feed], feed.log.log_start_offset), ends[feed])
            selection = Selection(self.topic_filter, offsets, self.period, description, core.storage.time.wall_ms)
            decoder = Decoder(description=description)
            async for records in self._steps(feed, selection):
                for readings in selection.in_period(as_columns(records)):
                    times = decoder.decode(readings).times
                    for topic, payload, time_ms in zip(readings.topics, readings.payloads, times, strict=True):
                        self._add(topic, payload, time_ms, description)
                        await self._turns.give_way()
            self.undated += decoder.unconverted["time"]

    async def _steps(self, feed: Feed, selection: Selection) -> AsyncIterator[list[Record]]:
        """Yield the records on the wanted topics in steps, because a batch may have just one of them."""
        step: list[Record] = []
        size = next_offset = 0
        async with aclosing(scan(feed.log, selection.offsets, selection.topic_filters)) as batches:
            async for batch in batches:
                await self._turns.give_way()
                if self._request.transport is None:
                    raise ConnectionError
                for record in selection.on_topics(batch).records():
                    if record[OFFSET] >= next_offset:
                        step.append(record)
                        size += len(record[PAYLOAD])
                    if len(step) >= _STEP_RECORDS or size >= _STEP_BYTES:
                        yield step
                        step, size = [], 0
                next_offset = batch.end_offset
        if step:
            yield step

    def _add(self, topic: bytes, payload: bytes, time_ms: int, description: Description) -> None:
        if time_ms > self._horizon_ms:
            self.future += 1
            if self.period.until_ms == NO_END:  # who asks for a forecast names its end
                return
        found = self.series.get(topic) or self._begin_series(topic)
        before = len(found.reduced)
        try:
            found.add(parse_payload(payload), time_ms, description)
        except OverflowError:
            raise Problem(422, "too much", f"a sum of {topic.decode()} is beyond 1e308; ask for `max`") from None
        added = len(found.reduced) - before
        self._intervals += added
        self._topic_bytes += added * (len(topic) + len(found.field or ""))
        if self._intervals > MAX_INTERVALS or self._topic_bytes > MAX_TOPIC_BYTES:
            raise Problem(422, "too much", f"the answer would have too many points; {_ASK_FOR_LESS}")

    def _begin_series(self, topic: bytes) -> Series:
        if len(self.series) >= MAX_SERIES:
            raise Problem(422, "too much", f"more than {MAX_SERIES:,} topics match; use a narrower filter")
        field = self._field or self._default_fields.get(topic)
        self.series[topic] = Series(self._new_points(), field, self._counts_messages, self._horizon_ms)
        self._topic_bytes += len(topic)
        return self.series[topic]

    def _new_points(self) -> Thinned | Unthinned | Stepped:
        if self._aggregate:
            return Stepped(self._step_ms, self._aggregate, self._zone)
        return Unthinned() if self._most is None else Thinned(max(1, self._most // 2))


def _field_in(request: web.Request, name: str) -> str | None:
    field = request.query.get(name)
    if field and not re.fullmatch(FIELD_PATTERN, field):
        raise Problem(400, "no field", f"{name}={field!r} is not a field: write speed_kmh, gps.lat, axles.0 or .")
    return field or None


def _parse_step(text: str) -> int:
    try:
        step_ms = parse_duration(text)
    except ValueError as error:
        raise Problem(400, "no step", f"step: {error}") from None
    if step_ms <= 0:
        raise Problem(400, "no step", "step must be at least 1ms")
    return step_ms


async def _encoded_points(found: Series, members: dict[str, Any]) -> list[str]:
    """Return the points of a series as parts of a JSON list. Encoding all of them at once would delay MQTT clients."""
    points, parts = found.reduced.points(), []
    async for start in in_turns(range(0, len(points), _STEP_RECORDS)):
        step = [
            {"time": time_ms, "value": value, **members} for value, time_ms in points[start : start + _STEP_RECORDS]
        ]
        parts.append(json.dumps(step)[1:-1])
    return parts


def _with_list(members: dict[str, Any], name: str, parts: list[str]) -> str:
    """Return a JSON object with one more member: a list whose items are encoded already."""
    return f'{json.dumps(members).removesuffix("}")}, "{name}": [{", ".join(parts)}]}}'


@operation("get", "/api/v1/history", list_of("Point"), *_PARAMETERS)
async def history(api: Api, request: web.Request) -> web.Response:
    """Return the numbers of topics over time: one for each step, or the lowest and the highest of each interval."""
    asked = _Query(api, request)
    await asked.run()
    parts = []
    for topic in sorted(asked.series):
        found = asked.series[topic]
        names: dict[str, str | None] = {"topic": topic.decode()} if has_wildcard(asked.topic_filter) else {}
        names["field"] = found.field
        if found.field in found.units:
            names["unit"] = found.units[found.field]
        parts += await _encoded_points(found, names)
    unconverted = asked.undated + sum(found.unconverted for found in asked.series.values())
    return web.json_response(text=f"[{', '.join(parts)}]", headers={"Highway-Unconverted": str(unconverted)})


@operation("get", "/api/v1/series", json_of("History"), *_PARAMETERS)
async def series(api: Api, request: web.Request) -> web.Response:
    """Return the same points as `history` by topic, with the fields of each topic and the messages without a number."""
    asked = _Query(api, request)
    await asked.run()
    parts = []
    async for topic in in_turns(sorted(asked.series)):
        found = asked.series[topic]
        members = {
            "topic": topic.decode(),
            "field": found.field,
            "unit": found.units.get(found.field or ""),
            "fields": found.fields,
            "units": found.units,
            "messages": found.messages,
            "missing": found.missing,
            "unconverted": found.unconverted,
            "last": None if found.last is None else str(found.last[0]),
        }
        parts.append(_with_list(members, "points", await _encoded_points(found, {})))
    from_ms, until_ms = asked.period
    until_ms = api.broker.core.clock.now_ms() if until_ms == NO_END else until_ms
    whole = {"from_ms": from_ms or None, "until_ms": until_ms, "undated": asked.undated, "future": asked.future}
    return web.json_response(text=_with_list(whole, "series", parts))
