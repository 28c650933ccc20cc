"""Migrate the streams from before cluster format 3, which have no format number.

Their client keys are part of the shared state. The oldest node takes over those clients in the same way as the clients of
a dead node. The bucket `HW_clients`, which mapped clients to nodes, is deleted.

The oldest streams have membership and group acquisitions in the state, under the prefix `c/`. They move to the bucket
`HW_owners`. Such a state also has failed compare-and-set updates, which must be skipped during replay.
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
    """Return whether a state change is a failed compare-and-set update."""
    return key.startswith(COMPARED) and value is not None and version_of(value) != version_of(state.get(key)) + 1


def read_groups(state: State, owners: Owners) -> None:
    """Make the group acquisitions in the state readable through `owners`, without writing to the bucket."""
    for key, value in state.items(_GROUPS):
        owners.assume(key, content_of(value))


async def move_groups(state: State, owners: Owners) -> list[Put]:
    """Copy old group acquisitions to the bucket, and return the changes that delete the old keys. Safe to repeat."""
    for key, value in state.items(_GROUPS):
        await owners.put(key, content_of(value), 0)
    return [(key, None) for prefix in (_NODES, _GROUPS) for key, _ in state.items(prefix)]


def earlier_clients(state: State) -> dict[bytes, dict[bytes, bytes]]:
    """Return the client keys that are still in the shared state, by client id."""
    clients = ClientKeys()
    clients.put((key, value) for key, (_, value) in state.values() if is_client_key(key))
    return clients


async def delete_client_bucket(link: Link) -> None:
    """Delete the bucket `HW_clients`, if it exists."""
    with suppress(MissingStreamError):
        await link.request("STREAM.DELETE.KV_HW_clients")
