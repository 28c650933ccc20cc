"""Erase topics from a cluster whose nodes are stopped.

One NATS message holds many topics, and only deleting a stream promptly removes its bytes from the servers' files. The
data therefore takes a round trip through a directory (`work_folder.py`). A lock keeps nodes and other commands away,
and records the phase (`highway/jetstream/erasure_lock.py`):

    COPYING      Migrate to the directory, erase there, and verify it. A failure unlocks, and deletes the copy.
    REPLACING    Delete the streams, and migrate back. The copy is never changed, and a failure keeps the lock.
    REPLACED     Delete the copy, and unlock.

A rerun repeats the recorded phase from its start. It deletes only the folder that the lock names.
"""

import asyncio
import shlex
import socket
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from highway.config import Settings
from highway.config.forwarders.bridges import TopicRule
from highway.errors import CorruptionError, StorageError
from highway.importing.migration import Show, in_directory, migrate
from highway.jetstream import replacement
from highway.jetstream.access import Access
from highway.jetstream.erasure_lock import Lock, LockedError, Phase, create_lock, read_lock, set_phase, unlock
from highway.jetstream.errors import UnavailableError
from highway.jetstream.link import Link
from highway.server.engines import location_of
from highway.storage.checking.verification import directory_bytes, verify
from highway.storage.disk.filesystem import storage_error

from . import directory
from .directory import Erasure
from .work_folder import Notes, WorkFolder

_ELECTION_S = 30.0  # a request is repeated for this long, which lets the servers replace a dead leader
_RETRY_S = 1.0


@dataclass(frozen=True)
class ClusterErasure:
    """One run of the command. `fetching` has the inbound rules of each bridge, and `tell` prints a line."""

    cluster: Settings
    topic_filters: Sequence[str]
    fetching: Mapping[str, Sequence[TopicRule]]
    show: Show
    tell: Callable[[str], None]

    def run(self, work_dir: Path) -> Erasure:
        """Begin an erasure, or resume the one whose folder is in `work_dir`.

        Raises RunningNodeError, LockedError if the folder of an unfinished erasure is elsewhere, and StorageError.
        """
        try:
            folder = self._choose_folder(work_dir)
            with folder.locked():
                return self._run_in(folder)
        except OSError as error:
            raise storage_error(error, f"can't use the work directory {work_dir}") from error

    def _choose_folder(self, work_dir: Path) -> WorkFolder:
        lock = self._ask(read_lock)
        folders = WorkFolder.all_in(work_dir)
        own = None if lock is None else folders.pop(lock.name, None)
        for other in folders.values():
            self.tell(_describe_leftover(other))
        if lock is not None and own is None:
            raise LockedError(lock)
        self._ask(replacement.check_stopped)
        return own or WorkFolder.create(work_dir)

    def _run_in(self, folder: WorkFolder) -> Erasure:
        lock = self._ask(read_lock)  # read it again, because a command that held the folder may have advanced
        phase = lock.phase if lock is not None and lock.name == folder.path.name else None
        if phase is None and folder.has_complete_copy:
            raise StorageError(f"{folder.path} has just lost its lock", "see docs/erasure.md")
        # Keep a complete copy whatever the phase says, because a new leader may still report the previous phase.
        if phase in (Phase.REPLACING, Phase.REPLACED) or folder.has_complete_copy:
            notes = self._resume(folder, is_replaced=phase is Phase.REPLACED)
        else:
            notes = self._prepare(folder, is_locked=phase is not None)
        if notes.topics and phase is not Phase.REPLACED:
            self._replace_streams(folder, notes)
        absent = self._ask(replacement.absent_servers) if notes.topics else []
        folder.delete_data()
        self._unlock(folder)
        return Erasure(notes.topics, [], [], absent)

    def _prepare(self, folder: WorkFolder, *, is_locked: bool) -> Notes:
        """Run the phase COPYING. If any topic matches, the copy is the original afterwards."""
        name = folder.path.name
        try:
            replicas = self._ask(replacement.stored_replicas)
            if not replicas:
                why = f"{location_of(self.cluster)} has no messages and no sessions"
                raise StorageError(why, "check storage.servers")
            if not is_locked:
                place = f"{socket.gethostname()}:{folder.path.parent}"
                self._ask(create_lock, Lock(name, place, Phase.COPYING), replicas)
            notes = self._erase_in_copy(folder, replicas)
            if notes.topics:
                self._check_before_deleting(folder)
                folder.write_notes(notes)
                self._ask(set_phase, name, Phase.REPLACING)
        except BaseException:
            self._give_up(folder)
            raise
        return notes

    def _erase_in_copy(self, folder: WorkFolder, replicas: int) -> Notes:
        folder.clear()
        self._migrate(self.cluster, in_directory(self.cluster, folder.data), folder)
        topic_filters = [topic_filter.encode() for topic_filter in self.topic_filters]
        found = directory.erase(folder.data, topic_filters, self.fetching, self.show)
        if damaged := found.damaged + found.quarantined:
            raise StorageError(f"{damaged[0]} is damaged", "check the disk of --work-dir")
        return Notes(list(self.topic_filters), found.topics, replicas, self._ask(replacement.read_topic_entries))

    def _give_up(self, folder: WorkFolder) -> None:
        self.tell("highway: the erasure has stopped before it changed any data")
        try:
            self._unlock(folder)
        except StorageError:
            self.tell("highway: the cluster may still be locked; run the same command again")

    def _unlock(self, folder: WorkFolder) -> None:
        self._ask(unlock, folder.path.name)
        folder.delete()  # only now, because a rerun needs the folder while the lock exists

    def _resume(self, folder: WorkFolder, *, is_replaced: bool) -> Notes:
        notes = folder.read_notes()
        if set(notes.topic_filters) != set(self.topic_filters):
            why = f"the unfinished erasure has other filters: {shlex.join(notes.topic_filters)}"
            raise StorageError(why, "complete it with those filters first")
        if not is_replaced:
            self._check_before_deleting(folder)
            self._ask(set_phase, folder.path.name, Phase.REPLACING)
        return notes

    def _check_before_deleting(self, folder: WorkFolder) -> None:
        with self.show("checked", directory_bytes(folder.data)) as advance:
            damaged = verify(folder.data, on_bytes=advance).damaged
        if damaged:
            first = damaged[0]
            raise CorruptionError(str(first.path), first.position, first.reason, "see docs/erasure.md")

    def _replace_streams(self, folder: WorkFolder, notes: Notes) -> None:
        """Run the phase REPLACING."""
        target = replace(self.cluster, storage=replace(self.cluster.storage, replicas=notes.replicas))
        try:
            streams = self._ask(replacement.data_streams)
            with self.show("deleted", len(streams)) as advance:
                for stream in streams:
                    self._ask(replacement.delete_stream, stream)
                    advance(1)
            self._migrate(in_directory(target, folder.data), target, folder)
            self._ask(replacement.write_topic_entries, notes.topic_entries)
            self._ask(set_phase, folder.path.name, Phase.REPLACED)
        except BaseException:
            self.tell(f"highway: {folder.path} has the only copy of all data: keep it, and run the same command again")
            raise

    def _migrate(self, source: Settings, target: Settings, folder: WorkFolder) -> None:
        moved = asyncio.run(migrate(source, target, self.show, erasure=folder.path.name))
        if moved.damaged:
            raise StorageError(f"{location_of(source)} is damaged: {moved.damaged[0]}", "see docs/erasure.md")

    def _ask[T](self, request: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Call `request` with a new link to the NATS servers, and with `arguments`. It must be safe to repeat."""
        storage = self.cluster.storage

        async def ask() -> T:
            deadline = time.monotonic() + _ELECTION_S
            while True:
                link = await Link.open(storage.servers, Access.of(storage))
                try:
                    return await request(link, *arguments)
                except UnavailableError:
                    if time.monotonic() > deadline:
                        raise
                finally:
                    await link.close()
                await asyncio.sleep(_RETRY_S)

        return asyncio.run(ask())


def _describe_leftover(folder: WorkFolder) -> str:
    if folder.has_complete_copy:
        return (
            f"warning: {folder.path} has another erasure's complete copy of a cluster, and stays; see docs/erasure.md"
        )
    return f"warning: {folder.path} belongs to another erasure, and may have messages; delete it if that one has ended"
