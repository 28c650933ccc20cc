"""The list of gateways: the brokers that send their connection state or their health problems to this one."""

from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from aiohttp import web

from highway.broker.access.gateway_states import gateway_of, state_filters, state_topic_of
from highway.broker.publishing.cut_gateways import cut_at_ms
from highway.broker.special_topics import HEALTH_ALARMS
from highway.foundations.turns import in_turns
from highway.server.http import models
from highway.server.http.api import Api
from highway.server.http.lists.listing import PAGING, Listing, searching, sorting
from highway.server.http.lists.name_order import order_key
from highway.server.http.lists.row_alarms import RowAlarms
from highway.server.http.lists.topic_search import FILTER_NOTE, topic_finder
from highway.server.http.openapi import json_of, operation

from .devices import last_refusals, summaries_elsewhere

_ORDERS = ("state", "gateway")


class _Connection(NamedTuple):
    """Whether a gateway is connected, and since which Unix time. Both are None if that is unknown."""

    online: bool | None
    since_ms: int | None
    has_session: bool


async def _senders(api: Api, alarm_topics: list[bytes]) -> dict[bytes, str]:
    """Return the client that has last published on each of the topics, as far as any node knows it."""
    devices = api.broker.core.devices.topics
    senders = {name: devices[name].client_id async for name in in_turns(alarm_topics) if name in devices}
    unknown = [name.decode() for name in alarm_topics if not senders.get(name)]
    for topic, (client_id, _) in await api.sampler.ask_nodes("publishers", unknown):
        senders[topic.encode()] = client_id
    return senders


async def _find(api: Api, alarms: RowAlarms) -> dict[str, list[bytes]]:
    """Return the name of each gateway, with those of its topics that have open alarms."""
    own_bridges = api.reloader.settings.file.bridges  # they publish their states on the same topics
    found: dict[str, list[bytes]] = defaultdict(list)
    core = api.broker.core
    prefixes = core.settings.prefixes
    for state_filter in state_filters(prefixes):
        async for topic in in_turns(core.retained.find(state_filter)):
            name = gateway_of(prefixes, topic)
            if name is not None and name not in own_bridges:
                found[name] = []
    async for topic, gateway in in_turns((await alarms.of_connections()).items()):
        found[gateway].append(topic)
    senders = await _senders(api, list(alarms.of_health.values()))
    async for topic, alarm_topic in in_turns(alarms.of_health.items()):
        # A crash can lose the sender. And a client without a state topic may be a program that relays many gateways.
        sender = senders.get(alarm_topic, "")
        prefix = alarm_topic.removesuffix(HEALTH_ALARMS).decode().removesuffix("/")
        found[sender if sender in found else prefix].append(topic)
    return found


def _last_state(api: Api, name: str) -> _Connection:
    """Return what a gateway's retained state says."""
    core = api.broker.core
    message = core.retained.get(state_topic_of(core.settings.prefixes, name))
    if message is None:
        return _Connection(None, None, has_session=False)
    return _Connection(message.payload == b"1", core.storage.time.wall_ms(message.stored_ms), has_session=False)


def _unless_cut(api: Api, name: str, connection: _Connection) -> _Connection:
    """Return the connection, or an outage since this broker's stop if the gateway hasn't returned after that."""
    core = api.broker.core
    cut_ms = cut_at_ms(core, state_topic_of(core.settings.prefixes, name))
    if cut_ms is None or connection.since_ms is None:
        return connection
    if connection.online:
        is_back = connection.has_session or connection.since_ms > cut_ms  # it may have returned without a will
        return connection if is_back else connection._replace(online=False, since_ms=cut_ms)
    return connection._replace(since_ms=min(connection.since_ms, cut_ms))


async def _connections(api: Api, names: list[str]) -> dict[str, _Connection]:
    """Return the connection of each gateway.

    A session is more reliable than the retained state, which a gateway may lack the permission to publish.
    """
    sessions, wall_ms = api.broker.sessions, api.broker.core.storage.time.wall_ms
    elsewhere = await summaries_elsewhere(api, [name async for name in in_turns(names) if sessions.get(name) is None])
    found = {}
    async for name in in_turns(names):
        if (session := sessions.get(name)) is not None:
            found[name] = _Connection(session.connection is not None, wall_ms(session.since_ms), has_session=True)
        elif (summary := elsewhere.get(name)) is not None:
            found[name] = _Connection(summary["online"], summary["since_ms"], has_session=True)
        else:
            found[name] = _last_state(api, name)
        found[name] = _unless_cut(api, name, found[name])
    return found


async def _describe(
    api: Api, page: list[tuple[str, list[bytes]]], connections: dict[str, _Connection], alarms: RowAlarms
) -> list[models.Gateway]:
    refusals = await last_refusals(api)
    rows: list[models.Gateway] = []
    async for name, topics in in_turns(page):
        connection = connections[name]
        refusal = refusals.get(name)
        row: models.Gateway = {
            "gateway": name,
            "online": connection.online,
            "since_ms": connection.since_ms,
            "has_session": connection.has_session,
            "refusal": None,
            "topics": [
                {"topic": topic.decode(), "alarms": alarms.on_values(topic), "silence": alarms.silence(topic)}
                for topic in sorted(topics, key=lambda topic: not alarms.is_pressing(topic))
            ],
        }
        if refusal is not None:
            row["refusal"] = {"when_ms": refusal.when_ms, "reason": refusal.reason, "peer": refusal.peer}
        rows.append(row)
    return rows


@operation(
    "get",
    "/api/v1/gateways",
    json_of("Gateways"),
    searching("name or alarm topic", FILTER_NOTE),
    *sorting(_ORDERS),
    *PAGING,
)
async def gateways(api: Api, request: web.Request) -> web.Response:
    """List the gateways with their connection and their open alarms.

    Those with an unacknowledged urgent alarm come first, then those with any unacknowledged alarm, those with
    acknowledged ones, and the offline ones.
    """
    listing = Listing.of(request, _ORDERS)
    await api.monitor.devices.complete()
    alarms = await RowAlarms.now(api)
    finds = topic_finder(listing.search)
    found = [
        (name, topics)
        async for name, topics in in_turns((await _find(api, alarms)).items())
        if listing.search in name.casefold() or any(map(finds, topics))
    ]
    connections = await _connections(api, [name for name, _ in found])
    unacknowledged = await alarms.unacknowledged()

    def by_state(row: tuple[str, list[bytes]]) -> tuple[Any, ...]:
        name, topics = row
        urgency = not any(map(alarms.is_pressing, topics)), unacknowledged.isdisjoint(topics), not topics
        return *urgency, bool(connections[name].online), order_key(name.encode())

    keys: dict[str, Callable[[tuple[str, list[bytes]]], Any]] = {
        "state": by_state,
        "gateway": lambda row: order_key(row[0].encode()),
    }
    answer: models.Gateways = {
        "total": len(found),
        "with_alarms": sum(bool(topics) for _, topics in found),
        "offline": sum(connection.online is False for connection in connections.values()),
        "gateways": await _describe(api, await listing.page(found, keys[listing.sort]), connections, alarms),
    }
    return web.json_response(answer)
