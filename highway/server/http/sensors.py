"""The list of sensors: a row for each topic that has a device or an open alarm, with its last values, alarms first.

The values come from the logs, so they are the same after a restart and at every node.
"""

from functools import cache, partial

from aiohttp import web

from highway.alarms.values.evaluations import Evaluation
from highway.broker import Broker
from highway.broker.logs.feed import Feed
from highway.readings.last_values import FieldState, LastValues
from highway.turns import in_turns

from . import models
from .api import Api
from .devices import topics_by_state
from .last_values import (
    MAX_SEARCH_S,
    bad_fields,
    current_fields,
    describe_pending,
    describe_values,
    is_gone,
    limited,
    only_described,
    shortened,
)
from .name_order import in_order
from .openapi import COUNT, FLAG, json_of, operation, query
from .records import parse_flag, parse_number
from .row_alarms import RowAlarms

DEFAULT_ROWS = 50
MAX_ROWS = 500
_STEP_TOPICS = 500
_MAX_OTHER_VALUES = 12  # values to show for a topic without described fields


def _values_of(fields: dict[str, FieldState], last: LastValues | None) -> list[models.LastValue]:
    """Return the values of the described fields in the entry's order, or else the first few undescribed values."""
    values = describe_values(only_described(fields, last)) or describe_values(fields)[:_MAX_OTHER_VALUES]
    return list(map(shortened, values))


def _describe(
    api: Api, topic: bytes, state: str, last: LastValues | None, evaluation: Evaluation | None, alarms: RowAlarms
) -> models.Sensor:
    fields = current_fields(last, evaluation)
    has_alarms = any(alarms.of(topic))
    device, feed = api.broker.core.devices.topics.get(topic), api.broker.router.route(topic).feed
    return {
        "topic": topic.decode(),
        "log": None if feed is None else feed.log.name,
        "state": state,
        "last_ms": None if device is None else device.last_ms,
        "alarms": alarms.on_values(topic) if has_alarms else [],
        "silence": alarms.silence(topic) if has_alarms else None,
        "pending": describe_pending(evaluation),
        "values": _values_of(fields, last),
        "bad": bad_fields(fields, last),
        "future": 0 if last is None else last.future,
        "only_changes": feed is not None and api.broker.core.settings.description_of(feed.log.name).only_changes,
    }


async def _by_urgency(by_state: dict[str, list[bytes]], alarms: set[bytes]) -> list[tuple[str, list[bytes]]]:
    """Return (state, topics) groups, most urgent first.

    Topics with value alarms come first, so that the silent sensors of an outage can't hide a warm freezer.
    """
    with_alarm, others = [("alarm", by_state["alarm"])], []
    for state in ("silent", "overdue"):  # a topic in these states may have a value alarm too
        with_alarm.append((state, [topic async for topic in in_turns(by_state[state]) if topic in alarms]))
        others.append((state, [topic async for topic in in_turns(by_state[state]) if topic not in alarms]))
    return [*with_alarm, *others, ("refused", by_state["refused"]), ("ok", by_state["ok"])]


async def _described_first(broker: Broker, topics: list[bytes], start: int, stop: int) -> list[bytes]:
    """Sort `topics`, and return the slice from `start` to `stop`.

    Topics whose entry has `fields` sort first, so that the sensors aren't lost among discovery topics.
    """
    description_of = cache(broker.core.description_of)
    described: list[bytes] = []
    others: list[bytes] = []
    async for at in in_turns(range(0, len(topics), _STEP_TOPICS)):
        for topic in topics[at : at + _STEP_TOPICS]:
            route = broker.router.route_in_use(topic)  # creating a route could evict the route of an active topic
            feed = broker.logs.find(topic) if route is None else route.feed
            has_fields = isinstance(feed, Feed) and description_of(feed.log.name).fields
            (described if has_fields else others).append(topic)
    found = await in_order(described, start, stop) if start < len(described) else []
    if stop > len(described):
        found += await in_order(others, max(0, start - len(described)), stop - len(described))
    return found


@operation(
    "get",
    "/api/v1/sensors",
    json_of("Sensors"),
    query("search", "Only rows whose topic, client id or last refusal contains this text, ignoring case"),
    query("alarms", "Only rows with an open alarm on a value, including silent ones", FLAG),
    query("limit", f"Maximum number of rows; default {DEFAULT_ROWS}, at most {MAX_ROWS}", COUNT),
    query("skip", "Number of rows to leave out at the start", COUNT),
)
async def sensors(api: Api, request: web.Request) -> web.Response:
    """List the topics with their last values: value alarms first, then by state, described topics first, and by name."""
    limit = min(parse_number(request.query.get("limit", str(DEFAULT_ROWS)), "limit"), MAX_ROWS)
    skip = parse_number(request.query.get("skip", "0"), "skip")
    await api.monitor.devices.complete()
    alarms = await RowAlarms.now(api)
    by_state = await topics_by_state(api, request.query.get("search", "").casefold(), alarms)
    if parse_flag(request, "alarms"):
        for state, topics in by_state.items():
            by_state[state] = [topic async for topic in in_turns(topics) if topic in alarms.with_wrong_value]
    page: dict[bytes, str] = {}
    for state, topics in await _by_urgency(by_state, alarms.with_wrong_value):
        if skip < len(topics) and len(page) < limit:
            page |= dict.fromkeys(await _described_first(api.broker, topics, skip, skip + limit - len(page)), state)
        skip = max(0, skip - len(topics))
    async with limited(api, MAX_SEARCH_S, "ask for fewer rows"):
        found = await api.last_values.find(page, partial(is_gone, request))
    has_all_values = api.last_values.is_complete(found)
    last_values = {topic: search.last for topic, search in found.items()}
    evaluations = await api.monitor.values.evaluations.of(page)
    answer: models.Sensors = {
        "total": sum(map(len, by_state.values())),
        "states": {state: len(topics) for state, topics in by_state.items()},
        "complete": api.monitor.devices.is_complete and has_all_values,
        "sensors": [
            _describe(api, topic, state, last_values.get(topic), evaluations.get(topic), alarms)
            async for topic, state in in_turns(page.items())
        ],
    }
    return web.json_response(answer)
