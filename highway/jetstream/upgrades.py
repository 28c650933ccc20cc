"""Migrate the data that clusters of earlier releases have stored.

Up to release 0.2.0, client keys were part of the shared state. The oldest node takes over those clients in the same way
as the clients of a dead node. The bucket `HW_clients`, which mapped clients to nodes, is deleted.

Release 0.1.0 kept membership and group acquisitions in the state, under the prefix `c/`. They are now in the bucket
`HW_owners`. That release also left failed compare-and-set updates in the stream, which must be skipped during replay.
"""

from contextlib import suppress

from highway.foundations.stored_keys import COMPARED
from highway.storage.upgrades import content_of, version_of

from .client_keys import ClientKeys, is_client_key
from .errors import MissingStreamError
from .format import Put
from .link import Link
from .owners import Owners
from .state import State

_NODES = COMPARED + b"node\0"
_GROUPS = COMPARED + b"group\0"


def is_failed_update(state: State, key: bytes, value: bytes | None) -> bool:
    """Return whether a state change is a failed compare-and-set update of release 0.1.0."""
    return key.startswith(COMPARED) and value is not None and version_of(value) != version_of(state.get(key)) + 1


def earlier_nodes(state: State) -> set[str]:
    """Return the nodes of release 0.1.0 that may still be running."""
    keepers = {key.removeprefix(_NODES): content_of(value) for key, value in state.items(_NODES)}
    return {node.decode() for node, keeper in keepers.items() if node == keeper}


def read_groups(state: State, owners: Owners) -> None:
    """Make the group acquisitions of release 0.1.0 readable through `owners`, without writing to the bucket."""
    for key, value in state.items(_GROUPS):
        owners.assume(key, content_of(value))


async def move_groups(state: State, owners: Owners) -> list[Put]:
    """Copy old group acquisitions to the bucket, and return the changes that delete the old keys. Safe to repeat."""
    for key, value in state.items(_GROUPS):
        await owners.put(key, content_of(value), 0)
    return [(key, None) for prefix in (_NODES, _GROUPS) for key, _ in state.items(prefix)]


def earlier_clients(state: State) -> dict[bytes, dict[bytes, bytes]]:
    """Return the client keys that releases up to 0.2.0 left in the shared state, by client id."""
    clients = ClientKeys()
    clients.put((key, value) for key, (_, value) in state.values() if is_client_key(key))
    return clients


async def delete_client_bucket(link: Link) -> None:
    """Delete the bucket `HW_clients`, which only release 0.2.0 used."""
    with suppress(MissingStreamError):
        await link.request("STREAM.DELETE.KV_HW_clients")
