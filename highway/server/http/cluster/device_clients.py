"""Answer other cluster nodes' queries about this node's clients. Those nodes use the answers in the device list."""

from collections.abc import Awaitable, Callable
from typing import Any

from highway.broker import Broker
from highway.broker.refusals import Refusal
from highway.foundations.turns import Turns
from highway.server.http.measurements.lags import BRIEF_WAIT_S, summaries_of
from highway.storage_access.callbacks import result_of


async def refusals(broker: Broker, _: object) -> dict[str, Refusal]:
    """Return the last refusal of each client."""
    return dict(broker.core.devices.refusals)


async def publishers(broker: Broker, topics: list[str]) -> dict[str, tuple[str, str | None]]:
    """Return topic -> (client id, user) of its last publisher on this node. Topics without one are omitted."""
    devices = {topic: broker.core.devices.topics.get(topic.encode()) for topic in topics}
    return {topic: (device.client_id, device.user) for topic, device in devices.items() if device and device.client_id}


async def active_times(broker: Broker, client_ids: list[str]) -> dict[str, int]:
    """Return client id -> time of its last connect or disconnect, for the clients with a session on this node."""
    wall_ms = broker.core.storage.time.wall_ms
    sessions = {client_id: broker.sessions.get(client_id) for client_id in client_ids}
    return {client_id: wall_ms(session.since_ms) for client_id, session in sessions.items() if session is not None}


async def without_topic(broker: Broker, search: str) -> dict[str, list[str]]:
    """Return, under the key `clients`, the ids of this node's sessions that are no topic's last publisher.

    Only ids that contain the casefolded text `search` count. The caller gets all of them instead of a page, because it
    may know of topics that this node hasn't read.
    """
    await result_of(broker.dispatcher.note_bundles)
    turns, publishing, found = Turns(), set[str](), list[str]()
    async for devices in turns.parts_of(broker.core.devices.topics.values()):
        publishing.update(device.client_id for device in devices)
    async for client_ids in turns.parts_of(broker.sessions):
        found += [one for one in client_ids if one not in publishing and search in one.casefold()]
    return {"clients": found}


async def summaries(broker: Broker, client_ids: list[str]) -> dict[str, dict[str, Any]]:
    """Return client id -> session summary, for the clients with a session on this node."""
    return await summaries_of(broker, client_ids, BRIEF_WAIT_S)


QUESTIONS: dict[str, Callable[[Broker, Any], Awaitable[Any]]] = {
    "refusals": refusals,
    "publishers": publishers,
    "active_times": active_times,
    "without_topic": without_topic,
    "summaries": summaries,
}
