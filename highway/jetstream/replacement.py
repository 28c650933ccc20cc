"""The requests with which an erasure replaces all streams. They work even if only some of the streams exist."""

import time
from contextlib import suppress

from .bucket import Bucket
from .calls import Calls
from .cluster import CLUSTER_BUCKET, SETTINGS
from .erasure_lock import LOCK_STREAM
from .errors import MissingStreamError, RunningNodeError
from .link import Link
from .names import LOG_PREFIX
from .nodes import LEASES
from .servers import holders_of, replicas_of
from .versions import MARKED_STREAM

# List the names, because another application in the same NATS account may have a stream such as `HW_sensors`.
_FIXED_STREAMS = {"HW_state", "HW_keys", "HW_sessions", "HW_retained", "KV_HW_cluster", "KV_HW_owners", "KV_HW_leases"}
_LOG_PREFIXES = (LOG_PREFIX, "HW_index-log-")


async def data_streams(link: Link) -> list[str]:
    """Return the names of all of Highway's streams, except the erasure's lock."""
    names = await link.stream_names(">")
    return [name for name in names if name in _FIXED_STREAMS or name.startswith(_LOG_PREFIXES)]


async def delete_stream(link: Link, name: str) -> None:
    """Delete a stream, unless it is gone already. Unlike a purge, that also deletes its replication log."""
    if name in await data_streams(link):
        await link.request(f"STREAM.DELETE.{name}")


async def stored_replicas(link: Link) -> int:
    """Return the cluster's number of replicas, which may exceed the configured one; 0 if there is no cluster."""
    if MARKED_STREAM not in await data_streams(link):
        return 0
    return int((await link.describe(MARKED_STREAM))["config"]["num_replicas"])


async def check_stopped(link: Link) -> None:
    """Raise RunningNodeError if a node has a lease, and is connected to the servers."""
    calls = Calls(link, start=lambda answer: answer.close())  # this caller never listens, so it starts no answer
    with suppress(MissingStreamError):
        for node in await Bucket(link, LEASES).keys():
            if await calls.may_be_online(node):
                raise RunningNodeError


async def absent_servers(link: Link) -> list[str]:
    """Return the servers whose replica of the erasure's lock doesn't respond. They may still have the old streams."""
    found = await link.describe(LOCK_STREAM)
    return sorted(replicas_of(found) - holders_of(found, time.monotonic()).keys())


async def read_topic_entries(link: Link) -> bytes:
    """Return the cluster's stored topic entries, which a migration leaves behind; b"" if no node has stored any."""
    stored = await Bucket(link, CLUSTER_BUCKET).get(SETTINGS)
    return b"" if stored is None else stored.data


async def write_topic_entries(link: Link, entries: bytes) -> None:
    """Store the result of `read_topic_entries` in the new streams."""
    if entries:
        await Bucket(link, CLUSTER_BUCKET).put(SETTINGS, entries)
