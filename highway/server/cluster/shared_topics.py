"""The topic entries of a cluster, which are stored with it, so that a node with an old file deletes nothing.

A reload at any node changes them for all. A start changes them only if no other node runs, and if its file keeps all
messages at least as long and as safely.
"""

import json
import logging
from collections.abc import Sequence
from dataclasses import replace

from highway.config import Settings
from highway.config.rendering import to_tree
from highway.config.schema import TopicSection
from highway.config.settings import to_settings
from highway.errors import StorageError
from highway.storage import Cluster, LogSettings

logger = logging.getLogger("highway.server")


def _encode(settings: Settings) -> bytes:
    shared = {"topics": to_tree(settings)["topics"], "unmatched": settings.file.unmatched}
    return json.dumps(shared, sort_keys=True).encode()


def _with_topics(settings: Settings, stored: bytes) -> Settings:
    """Return the settings with the stored topic entries. Raises StorageError if these are not valid."""
    if stored == _encode(settings):
        return settings
    try:
        shared = json.loads(stored)
        topics = [TopicSection.model_validate(topic) for topic in shared["topics"]]
        file = settings.file.model_copy(update={"topics": topics, "unmatched": shared["unmatched"]})
    except (ValueError, KeyError, TypeError) as error:
        why = "the topic entries of the cluster can't be read"
        raise StorageError(why, "give this node the same version of Highway as the others") from error
    changed = to_settings(file, settings.auth, settings.broker.acl)
    return replace(settings, file=file, logs=changed.logs, broker=changed.broker)


def _keeps_as_much(new: LogSettings | None, old: LogSettings) -> bool:
    if new is None or new.durability < old.durability:
        return False
    limits = (new.retention_ms, old.retention_ms), (new.retention_bytes, old.retention_bytes)
    return all(after is None or (before is not None and after >= before) for after, before in limits)


class SharedTopics:
    """What one node knows of the stored topic entries."""

    cluster: Cluster  # set when the engine is open, which needs `choose_logs` first

    def __init__(self, settings: Settings) -> None:
        self.at_start = settings  # with the entries that `choose_logs` has chosen
        self._of_file = settings
        self._stored: bytes | None = None
        self._agreed: Settings | None = None  # these have `_in_force`, and needn't be encoded again
        self._in_force = b""  # at this node, when it last agreed with the cluster

    def choose_logs(self, stored: bytes | None, is_alone: bool) -> tuple[Sequence[LogSettings], bytes]:  # noqa: FBT001
        """Choose between the entries of the file and the stored ones; return the logs, and the entries to store."""
        own = self._of_file
        shared = own if stored is None else _with_topics(own, stored)
        logs = {log.name: log for log in own.logs}
        if stored is None or (is_alone and all(_keeps_as_much(logs.get(log.name), log) for log in shared.logs)):
            shared, stored = own, _encode(own)
        self.at_start, self._stored, self._in_force = shared, stored, _encode(shared)
        if self._in_force != _encode(own):
            logger.warning(
                "configuration: the topic entries of the file differ from those of the cluster, which stay in force; "
                "`highway config diff` shows how, and `highway reload` applies the file to all nodes"
            )
        return shared.logs, stored

    async def store(self, settings: Settings) -> None:
        """Store the entries that a reload changes here, unless another node was faster. Raises StorageError."""
        own = self._in_force if settings is self._agreed else _encode(settings)
        if own != self._in_force and await self.cluster.change_settings(self._stored, own):
            self._stored = self._in_force = own
        if own == self._in_force:
            self._agreed = settings

    async def agree(self, settings: Settings) -> Settings:
        """Store the entries that a reload has changed here, or return the settings with those of another node.

        Raises StorageError; then call it again later.
        """
        await self.store(settings)
        stored = await self.cluster.settings()
        if stored is None or stored == self._stored:
            return settings
        settings = _with_topics(settings, stored)
        self._stored, self._in_force = stored, _encode(settings)
        return settings
