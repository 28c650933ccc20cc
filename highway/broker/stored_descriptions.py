"""Keep each log's payload description in the stored state.

Stored readings can't be read correctly without their description, and they outlive their topic entry. In the stored
state, the description is available to commands, backups, a migration, and every node of a cluster.

    key: DESCRIPTION, the name of the entry's log      value: `Description.as_stored`, as JSON

A log that was never described has no key.
"""

import json
from collections.abc import Mapping
from contextlib import suppress

from highway.descriptions import UNDESCRIBED, Description, linked
from highway.errors import StorageError
from highway.foundations.stored_keys import DESCRIPTION
from highway.storage import SAFE, Engine, KeyValues

from .history_logs import history_log_of


def _decode(value: bytes) -> Description:
    return Description.from_stored(json.loads(value))


def read_descriptions(state: KeyValues) -> dict[str, Description]:
    """Return the stored payload descriptions by log: those that the broker last applied."""
    return linked({key.removeprefix(DESCRIPTION).decode(): _decode(value) for key, value in state.items(DESCRIPTION)})


def with_earlier_keys(
    storage: Engine, before: Mapping[str, Description], configured: Mapping[str, Description]
) -> dict[str, Description]:
    """Return the payload descriptions that apply when `configured` replaces `before`, by log.

    For a log with a history, the result also records which time keys applied to the messages that are already stored.
    """
    after = dict(configured)
    for name, description in configured.items():
        log = storage.logs.get(name)
        if log is not None and history_log_of(name) in storage.logs:
            stored = range(log.log_start_offset, log.log_end_offset)
            after[name] = description.replacing(before.get(name, UNDESCRIBED), stored)
    return linked(after)


def with_stored_edits(storage: Engine, in_force: Mapping[str, Description]) -> dict[str, Description]:
    """Return the descriptions `in_force`, with their record of earlier time keys taken from the stored state.

    Cluster nodes that change a log's time keys at the same time may see different log ends, and so record different
    offsets for the change. The node that stores its description last decides.
    """
    agreed = dict(in_force)
    for name, description in in_force.items():
        value = storage.meta.get(DESCRIPTION + name.encode()) if history_log_of(name) in storage.logs else None
        if value is not None and (stored := _decode(value)).time_keys == description.time_keys:
            agreed[name] = description._replace(earlier=stored.earlier)
    return linked(agreed)


def description_puts(state: KeyValues, descriptions: Mapping[str, Description]) -> list[tuple[bytes, bytes]]:
    """Return the key-value changes that store `descriptions`, skipping logs whose description is unchanged."""
    stored = read_descriptions(state)
    return [
        (DESCRIPTION + log.encode(), json.dumps(description.as_stored()).encode())
        for log, description in descriptions.items()
        if description != stored.get(log, UNDESCRIBED)
    ]


def store_descriptions(storage: Engine, descriptions: Mapping[str, Description]) -> None:
    """Store the descriptions that are about to take effect. `Engine.after` reports when they are durable."""
    if puts := description_puts(storage.meta, descriptions):
        with suppress(StorageError):  # the engine reports the disk failure, and the next start stores the descriptions
            storage.put(puts, SAFE)
