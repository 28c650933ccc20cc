"""The birth certificates that a sink has read, by node, device and offset.

A birth is a Sparkplug NBIRTH or DBIRTH message. Each message is decoded with the last birth below its offset, so it
gives the same readings after a restart, a seek or a retry. A birth is kept after retention deletes its message, because
a node may stay connected for longer than the retention. Messages that were deleted before the sink searched them may
have included a birth. So births from before such a gap aren't used to decode the messages after it.

Keys in the broker's key-value store:

    S/<sink> NUL b<node> NUL <device> NUL <offset>   JSON: the other fields of `Birth`; format 5 has the first three
    S/<sink> NUL m<digest>                           JSON: the name, alias and type of each metric. Births share it
    S/<sink> NUL l<log>                              JSON: `BirthProgress`
    S/<sink> NUL r                                   JSON: the nodes from which the sink needs a rebirth
    S/<sink> NUL t...                                see `timeouts`

Owner: the event loop.
"""

import json
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from operator import attrgetter
from typing import NamedTuple

from highway.broker.core import Puts
from highway.broker.devices import MAX_TOPIC_BYTES
from highway.foundations.stored_keys import SPARKPLUG_BIRTHS
from highway.storage import KeyValues

from .readings import ArrivalTime

# Publishers control the size and number of births, so both are limited. Decoded metrics take up to ten times their
# stored size in memory.
MAX_BYTES = 32 * 1024 * 1024
MAX_BIRTHS = 1000  # per node or device; higher than the number of messages in one read of the log
_BIRTH_BYTES = 200  # estimated size of a birth, excluding the node and device names
_MAX_REQUESTS = 1000  # limits the list of nodes that need a rebirth, because it is stored as one value

TIMEOUT_KEYS = "t"

_OFFSET = attrgetter("offset")

type Declaration = tuple[str, int | None, int]  # the name, alias and data type of a metric


class Birth(NamedTuple):
    """One NBIRTH or DBIRTH."""

    offset: int
    log: str
    bd_seq: int | None
    digest: str  # hash of the declared metrics; "" for an unreadable birth, which still supersedes the previous one
    end: int | None = None  # the offset of the message that ended this birth, see `life_cycle`
    arrival: ArrivalTime | None = None  # NBIRTH only: the start of its devices' timeout; None means no timeout


class Metrics(NamedTuple):
    """What a birth declares."""

    names: dict[int, str]  # by alias
    types: dict[str, int]  # by name

    @classmethod
    def of(cls, declarations: Sequence[Declaration]) -> Metrics:
        names = {alias: name for name, alias, _ in declarations if alias is not None}
        return cls(names, {name: datatype for name, _, datatype in declarations})


@dataclass(slots=True)
class BirthProgress:
    """How far a log has been searched for births."""

    topic_filters: list[str]
    end: int = 0
    holes: list[int] = field(default_factory=list)  # end offsets of ranges lost before they were searched
    has_deaths: bool = False  # in data format 5, the search covered only births


def key_prefix(sink_name: str) -> bytes:
    """Return the start of all Sparkplug keys of a sink."""
    return SPARKPLUG_BIRTHS + sink_name.encode() + b"\0"


def nodes_needing_rebirth(meta: KeyValues, sink_name: str) -> list[str]:
    """Return the connected edge nodes whose last births a sink hasn't unpacked. Works on any broker of a cluster."""
    return list(json.loads(meta.get(key_prefix(sink_name) + b"r") or b"[]"))


def encode_declarations(declarations: Sequence[Declaration]) -> bytes:
    """Return the stored form of the metrics of a birth."""
    return json.dumps(declarations, separators=(",", ":"), ensure_ascii=False).encode()


class Births:
    """The births of one sink. `node` is the node's topic without the message type; device "" is the node itself."""

    def __init__(self, meta: KeyValues, sink_name: str) -> None:
        """Load the sink's stored births and search progress from `meta`."""
        self.progress: dict[str, BirthProgress] = {}  # by log
        self.is_full = False  # the last birth was dropped because of `MAX_BYTES`
        self.needing_rebirth: set[str] = set()
        self._has_new_requests = False
        self._meta = meta
        self._prefix = key_prefix(sink_name)
        self._nodes: dict[str, dict[str, list[Birth]]] = {}  # by node and device, the oldest first
        self._encoded: dict[str, bytes] = {}  # the metrics, by digest
        self._decoded: dict[str, Metrics] = {}
        self._uses: Counter[str] = Counter()
        self._bytes = 0
        self._changes: dict[bytes, bytes | None] = {}
        for key, value in meta.items(self._prefix):
            rest = key.removeprefix(self._prefix).decode()
            self._load(rest[0], rest[1:], value)

    def _load(self, kind: str, name: str, value: bytes) -> None:
        if kind == "l":
            self.progress[name] = BirthProgress(**json.loads(value))
        elif kind == "m":
            self._encoded[name] = value
            self._bytes += len(value)
        elif kind == "r":
            self.needing_rebirth = set(json.loads(value))
        elif kind == "b":
            node, device, offset = name.split("\0")
            birth = Birth(int(offset), *json.loads(value))
            if birth.arrival is not None:
                birth = birth._replace(arrival=ArrivalTime(*birth.arrival))
            self._insert(node, device, birth)

    # Finding.

    def last_below(self, node: str, device: str, offset: int) -> Birth | None:
        """Return the last birth below `offset`; None if there is none, or if an NBIRTH has since ended that DBIRTH."""
        birth = self.last(node, device, offset)
        of_node = self.last(node, "", offset) if device and birth is not None else None
        return None if birth is None or (of_node is not None and of_node.offset > birth.offset) else birth

    def last(self, node: str, device: str, offset: int) -> Birth | None:
        """Return the last birth below an offset, even if the node has had a birth since."""
        births = self._nodes.get(node, {}).get(device, [])
        index = bisect_left(births, offset, key=_OFFSET)
        return births[index - 1] if index else None

    def of_node_between(self, node: str, start: int, end: int) -> list[Birth]:
        births = self._nodes.get(node, {}).get("", [])
        return births[bisect_left(births, start, key=_OFFSET) : bisect_left(births, end, key=_OFFSET)]

    def is_reborn_after(self, node: str, offset: int) -> bool:
        births = self._nodes.get(node, {}).get("")
        return births is not None and births[-1].offset > offset

    def has_bd_seq(self, node: str, bd_seq: int, offset: int) -> bool:
        """Return whether a birth of a node below an offset has this `bdSeq`."""
        births = self._nodes.get(node, {}).get("", ())
        return any(birth.bd_seq == bd_seq and birth.offset < offset for birth in births)

    def bd_seq_of(self, node: str, device: str, offset: int) -> int | None:
        """Return the `bdSeq` of the connection on which a device had its last birth below an offset."""
        birth = self.last(node, device, offset)
        of_node = None if birth is None else self.last(node, "", birth.offset)
        return None if of_node is None else of_node.bd_seq

    def is_certain(self, birth: Birth, log: str, offset: int) -> bool:
        """Return whether all messages between `birth` and `offset` were searched, so that no birth was missed."""
        holes = self.progress[log].holes
        if birth.log != log:  # the node's topics have moved
            holes = holes + self.progress[birth.log].holes
        return not holes or not any(birth.offset < hole <= offset for hole in holes)

    def devices_of(self, node: str) -> Iterator[str]:
        """Yield the devices of a node that have had a birth."""
        return filter(None, sorted(self._nodes.get(node, ())))

    def metrics_of(self, birth: Birth) -> Metrics:
        """Return the metrics that `birth` declares. The birth must be readable (its `digest` isn't empty)."""
        if birth.digest not in self._decoded:
            self._decoded[birth.digest] = Metrics.of(json.loads(self._encoded[birth.digest]))
        return self._decoded[birth.digest]

    # Changing.

    def add(
        self,
        node: str,
        device: str,
        log: str,
        offset: int,
        bd_seq: int | None,
        metrics: bytes,
        *,
        arrival: ArrivalTime | None = None,
    ) -> bool:
        """Add a birth, and return whether it was added. A birth that is known or exceeds `MAX_BYTES` isn't added.

        `metrics` is the result of `encode_declarations`, or b"" if the birth couldn't be read.
        """
        births = self._nodes.get(node, {}).get(device, [])
        index = bisect_left(births, offset, key=_OFFSET)
        if index < len(births) and births[index].offset == offset:
            return False
        digest = sha256(metrics).hexdigest()[:32] if metrics else ""
        is_new = bool(digest) and digest not in self._encoded
        self.is_full = self._bytes + _size(node, device) + is_new * len(metrics) > MAX_BYTES
        if self.is_full:
            self._remove(node, device, len(births))  # the dropped birth may have reassigned the older births' aliases
            return False
        if is_new:
            self._encoded[digest] = self._changes[self._key("m", digest)] = metrics
            self._bytes += len(metrics)
        birth = Birth(offset, log, bd_seq, digest, arrival=arrival)
        self._insert(node, device, birth)
        self._note_change(node, device, birth)
        self._remove(node, device, max(0, len(births) - MAX_BIRTHS))
        return True

    def set_end(self, node: str, device: str, birth: Birth, end: int) -> None:
        births = self._nodes[node][device]
        ended = birth._replace(end=end)
        births[bisect_left(births, birth.offset, key=_OFFSET)] = ended
        self._note_change(node, device, ended)

    def _note_change(self, node: str, device: str, birth: Birth) -> None:
        self._changes[self._key("b", node, device, str(birth.offset))] = json.dumps(birth[1:]).encode()

    def set_rebirth_needed(self, node: str, *, is_needed: bool) -> None:
        nodes = self.needing_rebirth
        count = len(nodes)
        if not is_needed:
            nodes.discard(node)
        elif count < _MAX_REQUESTS and len(node.encode()) <= MAX_TOPIC_BYTES:
            nodes.add(node)
        self._has_new_requests |= len(nodes) != count

    def _insert(self, node: str, device: str, birth: Birth) -> None:
        insort(self._nodes.setdefault(node, {}).setdefault(device, []), birth, key=_OFFSET)
        self._uses[birth.digest] += 1
        self._bytes += _size(node, device)

    def _remove(self, node: str, device: str, count: int) -> None:
        """Forget the oldest births of a node or device."""
        if not count:
            return
        births = self._nodes[node][device]
        for birth in births[:count]:
            self._changes[self._key("b", node, device, str(birth.offset))] = None
            self._bytes -= _size(node, device)
            self._uses[birth.digest] -= 1
            if birth.digest and not self._uses[birth.digest]:
                del self._uses[birth.digest]
                self._bytes -= len(self._encoded.pop(birth.digest))
                self._decoded.pop(birth.digest, None)
                self._changes[self._key("m", birth.digest)] = None
        del births[:count]
        if not births:
            del self._nodes[node][device]
        if not self._nodes[node]:
            del self._nodes[node]

    def note_hole(self, log: str, end: int, log_start: int) -> None:
        """Record that some messages below offset `end` were lost before they could be searched for births."""
        holes = sorted({*self.progress[log].holes, end})
        # Of the holes up to `log_start`, keep only the last, which already invalidates all births before it.
        self.progress[log].holes = holes[max(0, bisect_right(holes, log_start) - 1) :]

    def prune(self, starts: Mapping[str, int]) -> None:
        """Forget the births that no stored message needs, because even their successor's message is deleted.

        `starts` has the start offset of each log.
        """

        def is_deleted(birth: Birth) -> bool:
            return birth.log not in starts or birth.offset < starts[birth.log]

        def is_death_needed(birth: Birth) -> bool:
            """Return whether a device is still online, or the message that took it offline may be read again."""
            return birth.end is None or birth.end >= starts.get(birth.log, 0)

        for node, devices in list(self._nodes.items()):
            node_offset = max((birth.offset for birth in devices.get("", ()) if is_deleted(birth)), default=-1)
            for device, births in list(devices.items()):
                needed_from = max([node_offset, *(birth.offset for birth in births if is_deleted(birth))])
                outdated = bisect_left(births, needed_from, key=_OFFSET)
                if outdated == len(births) and is_death_needed(births[-1]):
                    outdated -= 1
                self._remove(node, device, _count_leading(births[:outdated], is_deleted))

    def take_changes(self) -> Puts:
        """Return and clear the pending puts. Store them in order, so that the progress is never ahead of the births."""
        puts: Puts = list(self._changes.items())
        self._changes = {}
        if self._has_new_requests:
            nodes = sorted(self.needing_rebirth)
            puts.append((self._key("r"), json.dumps(nodes, ensure_ascii=False).encode() if nodes else None))
            self._has_new_requests = False
        for log, progress in self.progress.items():
            key, value = self._key("l", log), json.dumps(asdict(progress)).encode()
            if self._meta.get(key) != value:
                puts.append((key, value))
        return puts

    def _key(self, kind: str, *names: str) -> bytes:
        return self._prefix + (kind + "\0".join(names)).encode()


def _size(node: str, device: str) -> int:
    return _BIRTH_BYTES + len(node) + len(device)


def _count_leading(births: Sequence[Birth], is_wanted: Callable[[Birth], bool]) -> int:
    return next((index for index, birth in enumerate(births) if not is_wanted(birth)), len(births))
