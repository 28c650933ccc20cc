"""The list of sensors: a row for each topic that has a device or an open alarm, with its last values, alarms first.

The broker keeps no values, since that would cost time for every message. Each request reads those of its rows from the
logs, so they are the same after a restart and at every node.
"""

from collections import defaultdict
from itertools import islice

from aiohttp import web

from highway.broker.logs.feed import Feed
from highway.readings.last_values import Recent
from highway.readings.times import CLOCK_TOLERANCE_MS

from . import models
from .api import Api
from .devices import topics_by_state
from .last_values import MAX_SEARCH_S, RecentSearch, describe_value, limited
from .name_order import in_order
from .openapi import COUNT, json_of, operation, query
from .records import parse_number
from .row_alarms import RowAlarms
from .turns import in_turns

DEFAULT_ROWS = 50
MAX_ROWS = 500
_MAX_OTHER_VALUES = 12  # of a topic without described ones
_MAX_TEXT_CHARS = 200
# A search is thorough until it has done this much work, about a quarter of a second. The unit is a message that it passes.
_THOROUGH_WORK = 100_000
_WORK_OF_A_READING = 20
_HURRIED_READINGS = 2  # the last message of a sensor may be a will, which has no values


class _RowSearch(RecentSearch):
    """Ends earlier than the search for one topic: if each described field has its value, or after much work."""

    def _has_enough(self, recent: Recent) -> bool:
        work = self.messages_read + self.readings_read * _WORK_OF_A_READING
        is_cut_short = work > _THOROUGH_WORK and recent.readings >= _HURRIED_READINGS
        return recent.has_enough or recent.has_described_values or is_cut_short


async def _last_readings(api: Api, request: web.Request, topics: list[bytes]) -> dict[bytes, Recent]:
    """Return the readings of those topics that have stored messages or a history. Raises Problem."""
    # A search for a topic in a log that doesn't have it would go back to the start of the log.
    by_feeds: defaultdict[frozenset[Feed], set[bytes]] = defaultdict(set)
    for topic in topics:
        by_feeds[frozenset(api.broker.logs.holding([topic]))].add(topic)
    search = _RowSearch(api, request, horizon_ms=api.broker.core.clock.now_ms() + CLOCK_TOLERANCE_MS)
    found: dict[bytes, Recent] = {}
    async with limited(api, MAX_SEARCH_S, "ask for fewer rows"):
        for feeds, names in by_feeds.items():
            found |= await search.run_with_histories(feeds, names)
    return found


def _values_of(recent: Recent) -> list[models.LastValue]:
    """Return the described values in the order of the entry; without any, the first others."""
    described = [field.name for field in recent.description.fields if field.name in recent.values]
    names = described or islice(recent.values, _MAX_OTHER_VALUES)
    values = [describe_value(name, recent.values[name]) for name in names]
    for value in values:
        if len(value["text"]) > _MAX_TEXT_CHARS:
            value["value"] = value["text"] = value["text"][:_MAX_TEXT_CHARS] + "..."
    return values


def _describe(api: Api, topic: bytes, state: str, recent: Recent | None, alarms: RowAlarms) -> models.Sensor:
    device, feed = api.broker.core.devices.topics.get(topic), api.broker.router.route(topic).feed
    return {
        "topic": topic.decode(),
        "log": None if feed is None else feed.log.name,
        "state": state,
        "last_ms": None if device is None else device.last_ms,
        "alarms": alarms.on_values(topic),
        "silence": alarms.silence(topic),
        "values": [] if recent is None else _values_of(recent),
        "future": 0 if recent is None else recent.future,
        "only_changes": feed is not None and api.broker.core.settings.description_of(feed.log.name).only_changes,
    }


async def _by_urgency(by_state: dict[str, list[bytes]], alarms: set[bytes]) -> list[tuple[str, list[bytes]]]:
    """Return groups of topics, each with its state. Wrong values come first, or an outage could hide a warm freezer."""
    with_alarm, others = [("alarm", by_state["alarm"])], []
    for state in ("silent", "overdue"):  # these hide the state `alarm`
        with_alarm.append((state, [topic async for topic in in_turns(by_state[state]) if topic in alarms]))
        others.append((state, [topic async for topic in in_turns(by_state[state]) if topic not in alarms]))
    return [*with_alarm, *others, ("refused", by_state["refused"]), ("ok", by_state["ok"])]


@operation(
    "get",
    "/api/v1/sensors",
    json_of("Sensors"),
    query("search", "Only rows whose topic, client id or last refusal contains this text, ignoring case"),
    query("limit", f"Maximum number of rows; default {DEFAULT_ROWS}, at most {MAX_ROWS}", COUNT),
    query("skip", "Number of rows to leave out at the start", COUNT),
)
async def sensors(api: Api, request: web.Request) -> web.Response:
    """List the topics with their last values: those with an alarm on a value first, then by state and by name."""
    limit = min(parse_number(request.query.get("limit", str(DEFAULT_ROWS)), "limit"), MAX_ROWS)
    skip = parse_number(request.query.get("skip", "0"), "skip")
    await api.monitor.devices.complete()
    alarms = await RowAlarms.now(api)
    by_state = await topics_by_state(api, request.query.get("search", "").casefold(), alarms)
    page: dict[bytes, str] = {}
    for state, topics in await _by_urgency(by_state, alarms.with_wrong_value):
        if skip < len(topics) and len(page) < limit:
            page |= dict.fromkeys(await in_order(topics, skip, skip + limit - len(page)), state)
        skip = max(0, skip - len(topics))
    readings = await _last_readings(api, request, list(page))
    answer: models.Sensors = {
        "total": sum(map(len, by_state.values())),
        "states": {state: len(topics) for state, topics in by_state.items()},
        "complete": api.monitor.devices.is_complete,
        "sensors": [
            _describe(api, topic, state, readings.get(topic), alarms) async for topic, state in in_turns(page.items())
        ],
    }
    return web.json_response(answer)
