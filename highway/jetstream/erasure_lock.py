"""The lock that keeps nodes and other commands away while `highway log erase` replaces all streams.

The lock is the empty stream `HW_erasure`, because it must outlive the other streams, and must fit into a full store.
Its metadata has the fields of `Lock`. `highway/erasure/cluster.py` describes the steps of an erasure.
"""

from enum import StrEnum
from typing import NamedTuple

from highway.errors import StorageError

from .link import Link

LOCK_STREAM = "HW_erasure"
_SUBJECT = "hw.erasure"


class Phase(StrEnum):
    """Where a cluster's data is during an erasure."""

    COPYING = "copying"  # in the streams, which are unchanged
    REPLACING = "replacing"  # only in the erasure's folder
    REPLACED = "replaced"  # in the new streams


class Lock(NamedTuple):
    """An unfinished erasure."""

    name: str  # unique, and also the name of the erasure's folder
    place: str  # the host and the work directory where the erasure began; only for error messages
    phase: Phase


class LockedError(StorageError):
    """An erasure holds the lock."""

    def __init__(self, lock: Lock) -> None:
        if lock.phase is Phase.REPLACING:
            otherwise = "it has the only copy of the data; if it is lost, see docs/erasure.md"
        else:
            otherwise = f"if it is lost, delete only the stream {LOCK_STREAM}, because the other streams are complete"
        super().__init__(
            f"an erasure isn't complete, and its folder is {lock.name} in {lock.place}",
            f"wait for the erasure, or run the same `highway log erase` again with that folder: {otherwise}",
        )


async def read_lock(link: Link) -> Lock | None:
    """Return the lock, or None if no erasure holds it."""
    # Ask the JetStream leader, because another server may not know a new stream yet.
    if LOCK_STREAM not in await link.stream_names(_SUBJECT):
        return None
    fields = (await link.describe(LOCK_STREAM))["config"]["metadata"]
    return Lock(fields["name"], fields["place"], Phase(fields["phase"]))


async def check_unlocked(link: Link, own_name: str = "") -> None:
    """Raise LockedError if an erasure other than `own_name` holds the lock."""
    lock = await read_lock(link)
    if lock is not None and lock.name != own_name:
        raise LockedError(lock)


async def create_lock(link: Link, lock: Lock, replicas: int) -> None:
    """Take the lock. Raises RefusedError if another erasure has just taken it."""
    config = {"name": LOCK_STREAM, "subjects": [_SUBJECT], "num_replicas": replicas, "metadata": lock._asdict()}
    await link.request(f"STREAM.CREATE.{LOCK_STREAM}", config)


async def set_phase(link: Link, own_name: str, phase: Phase) -> None:
    """Record the progress of an erasure. Raises StorageError if that erasure no longer holds the lock."""
    config = (await link.describe(LOCK_STREAM))["config"]
    if config["metadata"]["name"] != own_name:
        raise StorageError(f"another erasure has replaced the stream {LOCK_STREAM}", "wait for that erasure")
    config["metadata"]["phase"] = phase
    await link.request(f"STREAM.UPDATE.{LOCK_STREAM}", config)


async def unlock(link: Link, own_name: str) -> None:
    """Delete the lock if the erasure `own_name` holds it."""
    lock = await read_lock(link)
    if lock is not None and lock.name == own_name:
        await link.request(f"STREAM.DELETE.{LOCK_STREAM}")
