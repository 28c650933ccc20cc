"""What the nodes of a cluster have claimed of a log for a group, as it is stored in `Cluster.claims`.

    [70, [[60, 62]], 0, {"a.7": [[64, 65], [66, 70]]}, ["a.7"]]      next, free, history_until, claimed, writers

    next     all matching messages below it were claimed
    free     ranges that were claimed and given back, because their node has no member online that may get them
    claimed  ranges that are not acknowledged yet, by `<node>.<number>`. If the node is gone, they are free. The number is
             another one after each change by the node, so it shows whether a change took effect whose answer was lost
    writers  the names in `claimed` of the nodes that deliver their own batches from `next` on, without a claim. A node that
             moves `next` past such a batch adds it to the ranges of its writer, so that it becomes free if the writer dies

A QoS 2 message belongs to a session once its packet id is stored. The claims can't change in the same step, because they
are in another stream. So with the packet id, a node stores in the state which of its claimed messages are settled. Those
don't become free.
"""

from __future__ import annotations

import json
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from highway.broker.core import Core
from highway.broker.sessions.stored_format import decode_offsets, encode_offsets, group_key
from highway.mqtt.topics import SHARE_PREFIX
from highway.storage import KeyValues, RevisedValues
from highway.stored_keys import COMPARED, GROUP_HISTORY, GROUP_POSITION, SETTLED, SUBSCRIPTION

GROUPS = COMPARED + b"group\0"  # the key of claims continues with the log, NUL, and the source of the group
_SETTLED = SETTLED + b"\0"  # a key of the state continues with the node, NUL, and the key of the claims

Ranges = list[list[int]]  # each is [start, end]


class Claims(NamedTuple):
    """What the nodes have claimed of a log for one group, in ascending order."""

    next: int
    free: list[int]
    history_until: int
    claimed: dict[str, Ranges]
    writers: Sequence[str] = ()

    def encode(self) -> bytes:
        return json.dumps([self.next, ranges_of(self.free), self.history_until, self.claimed, self.writers]).encode()

    @classmethod
    def decode(cls, encoded: bytes) -> Claims:
        next_offset, free, history_until, claimed, *writers = json.loads(encoded)  # version 0.2.0 had no writers
        return cls(next_offset, _offsets(free), history_until, claimed, tuple(*writers))

    def left_by(self, holders: Iterable[str], key: bytes, state: KeyValues | Mapping[bytes, bytes]) -> list[int]:
        """Return the offsets that are free if some holders are gone; `key` is that of these claims."""
        free = set(self.free)
        for holder in holders:
            settled = decode_settled(state.get(settled_key(node_of(holder), key)))
            free |= set(_offsets(self.claimed[holder])) - settled
        return sorted(free)


def ranges_of(offsets: Iterable[int]) -> Ranges:
    """Return ascending offsets as ranges."""
    found: Ranges = []
    for offset in offsets:
        if found and found[-1][1] == offset:
            found[-1][1] += 1
        else:
            found.append([offset, offset + 1])
    return found


def _offsets(ranges: Iterable[Sequence[int]]) -> list[int]:
    return [offset for start, end in ranges for offset in range(start, end)]


def node_of(holder: str) -> str:
    """Return the node of a name in `Claims.claimed`."""
    return holder.partition(".")[0]


def log_of(key: bytes) -> str:
    """Return the log that some claims are in."""
    return key.removeprefix(GROUPS).partition(b"\0")[0].decode()


def source_of(key: bytes) -> bytes:
    """Return the group that some claims belong to."""
    return key.removeprefix(GROUPS).partition(b"\0")[2]


def settled_key(node: str, key: bytes) -> bytes:
    """Return where a node stores which of the messages that it holds in some claims are settled."""
    return _SETTLED + node.encode() + b"\0" + key


def encode_settled(offsets: Iterable[int]) -> bytes:
    """Return the value for `settled_key`."""
    return json.dumps(ranges_of(sorted(offsets))).encode()


def decode_settled(value: bytes | None) -> set[int]:
    """Return the offsets in the value of `settled_key`, which may be missing."""
    return set(_offsets(json.loads(value))) if value else set()


def stored_groups(meta: KeyValues) -> set[bytes]:
    """Return the groups that stored sessions belong to, at any node or on their way to another one."""
    return {json.loads(value)["source"].encode() for key, value in meta.items(SUBSCRIPTION) if SHARE_PREFIX in key}


def delete_abandoned(core: Core, values: RevisedValues, groups: Container[bytes]) -> None:
    """Delete what nodes that are gone have left of groups without members; `groups` are those of this node."""
    storage = core.storage
    nodes = {key: set(map(node_of, Claims.decode(value).claimed)) for key, value in values.items(GROUPS)}
    unused = [key for key in nodes if source_of(key) not in groups and all(map(storage.is_gone, nodes[key]))]
    with_members = stored_groups(storage.meta) if unused else set()
    for key in unused:
        if source_of(key) not in with_members:
            values.change(key, None, lambda _: None)
    for settled, _ in storage.meta.items(_SETTLED):
        node, _, key = settled.removeprefix(_SETTLED).partition(b"\0")
        if storage.is_gone(node.decode()) and node.decode() not in nodes.get(key, ()):
            core.store([(settled, None)])


def to_shared_state(state: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the stored state of a single broker as several nodes store it."""
    found = {key: value for key, value in state.items() if not key.startswith((GROUP_POSITION, GROUP_HISTORY))}
    for key, value in state.items():
        if key.startswith(GROUP_POSITION):
            source, log = key[2:].rsplit(b"\0", 1)
            position, *returned = decode_offsets(value)
            (history_until,) = decode_offsets(state.get(GROUP_HISTORY + key[2:]) or bytes(8))
            found[GROUPS + log + b"\0" + source] = Claims(position, returned, history_until, {}).encode()
    return found


def from_shared_state(state: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the stored state of several nodes as a single broker stores it. No node may be running."""
    found = {key: value for key, value in state.items() if not key.startswith((GROUPS, _SETTLED))}
    for key, value in state.items():
        if key.startswith(GROUPS):
            log, source = key[len(GROUPS) :].split(b"\0", 1)
            claims = Claims.decode(value)
            returned = claims.left_by(claims.claimed, key, state)
            found[group_key(source, log.decode())] = encode_offsets(claims.next, *returned)
            if claims.history_until:
                found[group_key(source, log.decode(), GROUP_HISTORY)] = encode_offsets(claims.history_until)
    return found
