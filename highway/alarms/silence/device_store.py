"""Where the list of devices is stored: in the file DEVICES on a single broker, and in the shared state in a cluster.

In the state, a list is a series of parts, each one compressed line of that file:

    key: DEVICE_LIST "p" NUL <name of the list> NUL <number of the part>

The nodes need no lock, because they never modify a part and lists can be merged in any order. A node stores its whole
list under a new name, and then deletes the parts that it had merged. If two nodes do that at once, both lists stay
until a later write. The part with the covered log offsets is stored last, so a partly written list never causes
messages to be skipped.

A single broker finds such parts after a migration, or in the backup of a cluster, and moves them to its file.

Owner: the event loop.
"""

import asyncio
import logging
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from highway.broker.devices import Device
from highway.errors import StorageError
from highway.foundations.compression import compress, decompressor
from highway.foundations.stored_keys import DEVICE_LIST
from highway.storage import SAFE, Engine, KeyValues
from highway.storage_access.callbacks import result_of

from .device_file import (
    DEVICES,
    LINE_ROWS,
    StoredDevices,
    decode_lines,
    head_line,
    read_devices,
    topics_line,
    write_devices,
)

logger = logging.getLogger("highway.server")

# The file of a node, in the format of DEVICES. It has no topics, only the clients that this node has refused.
REFUSALS = "REFUSALS"

_PARTS = DEVICE_LIST + b"p\0"
_MAX_PART_BYTES = 128 * 1024  # client ids can be long, and NATS limits a message to 1 MiB by default


def _encode_topics(devices: Sequence[Device]) -> list[bytes]:
    part = compress(topics_line(devices))
    if len(part) <= _MAX_PART_BYTES or len(devices) == 1:
        return [part]
    half = len(devices) // 2
    return _encode_topics(devices[:half]) + _encode_topics(devices[half:])


def _parts_of(stored: StoredDevices, name: str) -> dict[bytes, bytes]:
    """Return the keys and values of a list, in the order in which they must be stored."""
    parts = []
    for start in range(0, len(stored.topics), LINE_ROWS):
        parts += _encode_topics(stored.topics[start : start + LINE_ROWS])
    parts.append(compress(head_line(stored)))
    return {b"%b%b\0%08d" % (_PARTS, name.encode(), number): part for number, part in enumerate(parts)}


def _has_own_list(data_dir: Path, storage: Engine) -> bool:
    """Return whether the DEVICES file exists and is not superseded by the cluster's shared state.

    A cluster node imports the file once. Only clusters up to format 5 have such a file.
    """
    devices, refusals = data_dir / DEVICES, data_dir / REFUSALS
    if not devices.exists():
        return False
    if storage.is_shared and refusals.exists():
        return devices.stat().st_mtime > refusals.stat().st_mtime  # the node was rolled back meanwhile
    return True


def file_as_state(data_dir: Path, storage: Engine, name: str) -> dict[bytes, bytes]:
    """Convert the DEVICES file to state keys and values, to be added to a copy of the state. Does blocking I/O."""
    return _parts_of(read_devices(data_dir / DEVICES), name) if _has_own_list(data_dir, storage) else {}


def has_parts(state: KeyValues) -> bool:
    """Return whether the state has a device list. In a directory, that shows that no broker has run on the copy yet."""
    return any(state.items(_PARTS))


def filtered_parts(state: KeyValues, kept_of: Callable[[list[Device]], list[Device]]) -> Iterator[tuple[bytes, bytes]]:
    """Yield puts that reduce the stored device lists to what `kept_of` returns. No broker may be running."""
    for key, value in state.items(_PARTS):
        devices = decode_lines([decompressor().decompress(value)]).topics
        kept = kept_of(devices)
        if len(kept) < len(devices):
            yield key, compress(topics_line(kept))


class DeviceStore:
    """Reads and writes the list of one broker or node."""

    def __init__(self, storage: Engine, data_dir: Callable[[], Path]) -> None:
        self._storage = storage
        self._data_dir = data_dir
        self._merged: set[bytes] = set()  # the keys of the parts whose content is in this broker's list

    @property
    def _path(self) -> Path:
        return self._data_dir() / (REFUSALS if self._storage.is_shared else DEVICES)

    async def read_file(self, default_shift_ms: int = 0) -> StoredDevices:
        """Read the local file: DEVICES on a single broker, REFUSALS on a cluster node."""
        if self._storage.is_shared and _has_own_list(self._data_dir(), self._storage):
            with suppress(StorageError):  # the next start tries again
                await self._share_earlier_file()
        return await asyncio.to_thread(read_devices, self._path, default_shift_ms)

    async def _share_earlier_file(self) -> None:
        """Copy the DEVICES file to the shared state.

        The file is kept, because it may belong to the single broker from which this cluster was migrated.
        """
        stored = await asyncio.to_thread(read_devices, self._data_dir() / DEVICES)
        await self._put_list(stored)
        await result_of(partial(self._storage.after, SAFE))
        await self._write_file(StoredDevices(refusals=stored.refusals))

    def new_parts(self, *, of_all_nodes: bool) -> Iterator[StoredDevices]:
        """Yield the parts in the state that are new to this broker. Merge each before taking the next one.

        Without `of_all_nodes`, yield only those that this node inherits from nodes that are gone.
        """
        storage = self._storage
        new = [(key, value) for key, value in storage.meta.items(_PARTS) if key not in self._merged]
        for key, value in sorted(part for part in new if of_all_nodes or storage.keeps(part[0])):
            yield decode_lines([decompressor().decompress(value)])
            self._merged.add(key)

    async def write(self, stored: StoredDevices) -> bool:
        """Store the device list, and delete the parts that were merged into it; return whether that succeeded.

        The caller must not merge further parts until this returns.
        """
        storage = self._storage
        written: set[bytes] = set()
        try:
            if storage.is_shared:
                written = await self._put_list(stored)
                await self._write_file(StoredDevices(refusals=stored.refusals))
            elif not await self._write_file(stored):
                return False
            if outdated := [(key, None) for key in self._merged if storage.meta.get(key) is not None]:
                storage.put(outdated)
        except StorageError:  # the engine reports it
            return False
        self._merged = written
        return True

    async def _put_list(self, stored: StoredDevices) -> set[bytes]:
        parts = await asyncio.to_thread(_parts_of, stored, secrets.token_hex(8))
        for put in parts.items():  # one put per part, because together they may exceed NATS's message limit
            self._storage.put([put])
        return set(parts)

    async def _write_file(self, stored: StoredDevices) -> bool:
        try:
            await asyncio.to_thread(write_devices, self._path, stored)
        except OSError as error:
            logger.warning("can't write %s: %s", self._path, error.strerror or error)
            return False
        return True
