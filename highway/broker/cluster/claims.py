"""The stored record of which node delivers which messages of a shared subscription (a group).

`Cluster.claims` has one JSON value per group and log, which the nodes update by compare-and-set:

    [70, [[60, 62]], 0, {"a.7": [[64, 65], [66, 70]]}, ["a.7"]]

    next           every matching message below this offset has been claimed at some time
    free           offset ranges that were claimed and then released; any node may claim them
    history_until  the value of `GroupCursor.history_until`, which all nodes share
    claimed        the unacknowledged offset ranges of each holder; they become free if its node leaves the cluster
    writers        the holders that deliver the messages published at their own node without claiming them first

A holder is named `<node>.<number>`. A node uses a new number for each update. If the reply to an update is lost, the
stored name shows whether the update succeeded.

A node that advances `next` past a writer's messages adds them to that writer's `claimed` ranges. Other nodes can then
deliver those messages if the writer dies.

A QoS 2 message belongs to one session once its packet id is stored, and must never go to another member. The claims are
in a different stream, so they can't be updated in the same atomic write. The node therefore stores a list of *settled*
offsets together with the packet id. Settled offsets don't become free when the node dies.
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

GROUPS = COMPARED + b"group\0"  # key prefix; followed by the log name, NUL, and `Group.source`
_SETTLED = SETTLED + b"\0"  # key prefix; followed by the node name, NUL, and the key of the claims

Ranges = list[list[int]]  # [start, end] pairs; the end is exclusive


class Claims(NamedTuple):
    """The claims of all nodes for one group and log. The module docstring describes the fields."""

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
        """Return the free offsets, plus the unsettled offsets of `holders`, whose nodes have left the cluster.

        `key` is the key under which these claims are stored.
        """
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
    """Return the node name in a holder name: `a` for `a.7`."""
    return holder.partition(".")[0]


def log_of(key: bytes) -> str:
    """Return the log name in a claims key."""
    return key.removeprefix(GROUPS).partition(b"\0")[0].decode()


def source_of(key: bytes) -> bytes:
    """Return the group's identifier (`Group.source`) in a claims key."""
    return key.removeprefix(GROUPS).partition(b"\0")[2]


def settled_key(node: str, key: bytes) -> bytes:
    """Return the state key that lists a node's settled offsets for the claims stored under `key`."""
    return _SETTLED + node.encode() + b"\0" + key


def encode_settled(offsets: Iterable[int]) -> bytes:
    """Encode settled offsets for storing under `settled_key`."""
    return json.dumps(ranges_of(sorted(offsets))).encode()


def decode_settled(value: bytes | None) -> set[int]:
    """Decode the result of `encode_settled`. A missing value gives an empty set."""
    return set(_offsets(json.loads(value))) if value else set()


def stored_groups(meta: KeyValues) -> set[bytes]:
    """Return the groups that have a member with a persistent session anywhere in the cluster."""
    return {json.loads(value)["source"].encode() for key, value in meta.items(SUBSCRIPTION) if SHARE_PREFIX in key}


def delete_abandoned(core: Core, values: RevisedValues, groups: Container[bytes]) -> None:
    """Delete the claims of groups without members, and the settled offsets that former nodes left behind.

    Claims are kept if a current node is among their holders, or if their group is in `groups`, this node's own groups.
    """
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
    """Convert a single broker's state for a cluster: group positions become claims."""
    found = {key: value for key, value in state.items() if not key.startswith((GROUP_POSITION, GROUP_HISTORY))}
    for key, value in state.items():
        if key.startswith(GROUP_POSITION):
            source, log = key[2:].rsplit(b"\0", 1)
            position, *returned = decode_offsets(value)
            (history_until,) = decode_offsets(state.get(GROUP_HISTORY + key[2:]) or bytes(8))
            found[GROUPS + log + b"\0" + source] = Claims(position, returned, history_until, {}).encode()
    return found


def from_shared_state(state: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Convert a cluster's state for a single broker: claims become group positions. All nodes must be stopped."""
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
