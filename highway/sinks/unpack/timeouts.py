"""The timeouts of Sparkplug rebirths: after an NBIRTH, the node's devices have 30 seconds for their DBIRTH.

A timeout expires just before the sink unpacks the node's first message that arrived after the deadline. If the node
sends nothing, the timeout expires by the clock, but only once no DBIRTH can still be waiting at a gateway or in a log.

A timeout is stored before the sink's position passes its NBIRTH, and removed after its readings are stored. So it may
expire twice, which `UnpackWriter` recognises, but it is never lost.

    S/<sink> NUL t<node> NUL <offset>    JSON: the other fields of `Timeout`

Owner: the event loop.
"""

import asyncio
import json
from collections.abc import Iterable
from typing import NamedTuple

from highway.broker.core import Puts
from highway.broker.logs.feed import Feed
from highway.forwarding.positions import Positions
from highway.readings.state import FORWARDED
from highway.storage import Durability

from .births import MAX_BIRTHS, TIMEOUT_KEYS, key_prefix
from .origins import Origin
from .readings import ArrivalTime, PackedMessage

TIMEOUT_MS = 30_000
_MIN_PAUSE_MS = 1000  # minimum interval between checks, because each check scans all timeouts
_GATEWAY_PAUSE_MS = 5000  # check interval while a gateway is disconnected or has a backlog


class Timeout(NamedTuple):
    """An NBIRTH that is waiting for the DBIRTH messages of its devices."""

    node: str
    offset: int
    log: str
    topic: str
    commit_ms: int
    gateway_ms: int | None
    flags: int  # record flags for the offline readings that are stored on expiry
    properties: str  # MQTT properties for the offline readings, in hex

    @property
    def origin(self) -> Origin:
        """The `Origin` of the offline readings. It has the NBIRTH's time, so no later DBIRTH looks like backfill."""
        return Origin(self.flags, bytes.fromhex(self.properties), None, None, self.gateway_ms is not None)


class Timeouts:
    """The running timeouts of one sink."""

    def __init__(self, positions: Positions, sink_name: str) -> None:
        """Load the sink's stored timeouts."""
        self.by_node: dict[str, dict[int, Timeout]] = {}  # keyed by node, then by the NBIRTH's offset
        self._positions = positions
        self._core = positions.broker.core
        self._prefix = key_prefix(sink_name) + TIMEOUT_KEYS.encode()
        self._changes: dict[bytes, bytes | None] = {}
        self._check_at_ms = 0  # when the next check is due, on the commit clock
        # For each overdue timeout: the offset in each log that the sink must reach before the timeout expires.
        self._ends: dict[Timeout, dict[Feed, int]] = {}
        for key, value in self._core.storage.meta.items(self._prefix):
            node, offset = key.removeprefix(self._prefix).decode().split("\0")
            self.by_node.setdefault(node, {})[int(offset)] = Timeout(node, int(offset), *json.loads(value))

    def start(self, node: str, message: PackedMessage, arrival: ArrivalTime, origin: Origin) -> None:
        of_node = self.by_node.setdefault(node, {})
        if message.offset in of_node or len(of_node) >= MAX_BIRTHS:
            return
        flags, properties, *_ = origin.without_life()
        topic = message.topic_name.decode()
        timeout = Timeout(node, message.offset, message.log, topic, *arrival, flags, properties.hex())
        of_node[message.offset] = timeout
        self._changes[self._key(timeout)] = json.dumps(timeout[2:]).encode()
        self._check_at_ms = min(self._check_at_ms, self._core.time.now_ms() + _MIN_PAUSE_MS)

    def remove(self, timeouts: Iterable[Timeout]) -> None:
        """Remove expired timeouts. Call this only after their offline readings are stored."""
        for timeout in timeouts:
            del self.by_node[timeout.node][timeout.offset]
            if not self.by_node[timeout.node]:
                del self.by_node[timeout.node]
            self._ends.pop(timeout, None)
            self._changes[self._key(timeout)] = None

    def store(self) -> None:
        """Store the changes. Raises StorageError."""
        if self._changes:
            puts: Puts = list(self._changes.items())
            sync_ms = max((feed.log.settings.sync_interval_ms for feed in self._positions.logs), default=None)
            self._core.storage.put(puts, Durability.FAST, sync_ms=sync_ms)
            self._changes = {}

    def _key(self, timeout: Timeout) -> bytes:
        return self._prefix + f"{timeout.node}\0{timeout.offset}".encode()

    # Expiry.

    def expired_before(self, node: str, offset: int, arrival: ArrivalTime) -> list[Timeout]:
        """Return the timeouts of `node` that had expired when its message at `offset` arrived."""
        earlier = (one for one in self.by_node.get(node, {}).values() if one.offset < offset)
        return [one for one in earlier if arrival.ms_after(ArrivalTime(one.commit_ms, one.gateway_ms)) > TIMEOUT_MS]

    def next_check_s(self) -> float | None:
        """Return the time until `expired_by_clock` has work; None if no timeout runs."""
        return max(0, self._check_at_ms - self._core.time.now_ms()) / 1000 if self.by_node else None

    async def expired_by_clock(self) -> list[Timeout]:
        """Return the timeouts for which the sink has unpacked every message that arrived before the deadline."""
        if self.next_check_s() != 0:
            return []
        time = self._core.time
        running = (one for of_node in self.by_node.values() for one in of_node.values() if one not in self._ends)
        left_ms = {one: TIMEOUT_MS - time.age_ms(one.commit_ms) for one in running}
        if due := [one for one, left in left_ms.items() if left < 0]:
            await self._note_ends(due)
        pauses_ms = (left if left >= 0 else _GATEWAY_PAUSE_MS for left in left_ms.values())
        pause_ms = 0 if self._ends else min(pauses_ms)
        self._check_at_ms = time.now_ms() + max(pause_ms, _MIN_PAUSE_MS)
        return [one for one, ends in self._ends.items() if self._has_unpacked(ends)]

    async def _note_ends(self, due: list[Timeout]) -> None:
        """Record in `_ends` the log offsets that the sink must reach before each `due` timeout expires.

        A timeout is skipped while a gateway may still have messages from before its deadline.
        """
        core = self._core
        if core.is_storage_blocking:
            return  # publishers are blocked, so a DBIRTH may still be waiting
        origins = {one.topic.encode(): 0 if one.gateway_ms is None else FORWARDED for one in due}
        heard_ms = {} if core.devices.forwarded_until is None else await core.devices.forwarded_until(origins)
        is_current = asyncio.Event()
        core.storage.when_current(is_current.set)  # another node of the cluster may have stored the DBIRTH
        await is_current.wait()
        await self._positions.look_for_logs()
        for timeout in due:
            topic_name = timeout.topic.encode()
            stored_ms = core.time.wall_ms(timeout.commit_ms)
            deadline_ms = min(timeout.gateway_ms or stored_ms, stored_ms) + TIMEOUT_MS  # a gateway's clock may be ahead
            if heard_ms.get(topic_name, deadline_ms) >= deadline_ms:
                feeds = self._positions.broker.logs.holding([topic_name])
                self._ends[timeout] = {feed: feed.log.log_end_offset for feed in feeds}

    def _has_unpacked(self, ends: dict[Feed, int]) -> bool:
        for feed in ends.keys() & self._positions.logs.keys():
            track = self._positions.logs[feed]
            position = track.ranges[0].position
            if position < ends[feed] and track.source.count(position, ends[feed]):
                return False
        return True
