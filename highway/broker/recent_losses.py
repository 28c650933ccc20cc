"""Record unplanned data loss when it happens, for the health list.

    J/ NUL <part> NUL <name>      JSON: the last four members of `Loss`

A lifetime counter doesn't show whether a loss is recent, and a record in memory wouldn't survive a restart, so losses
are stored. A key is written only when a loss occurs. The NUL after the prefix lets a cluster list the keys without
scanning its whole state. Only the messages that subscribers miss are counted in memory alone.

Owner: the event loop.
"""

import json
from collections.abc import Iterator
from enum import StrEnum
from typing import NamedTuple

from highway.foundations.stored_keys import RECENT_LOSS

from .core import Core, Missed, Puts

RECENT_MS = 86_400_000
_PREFIX = RECENT_LOSS + b"\0"


class Part(StrEnum):
    """The component that has lost data. The values appear in storage keys, so they must not change."""

    # A bridge, a sink or a named group.
    FORWARDER = "forwarder"
    ALARM_CHECK = "alarm check"
    HISTORY = "history"
    HISTORY_SIZE = "history size"  # a size limit has deleted blocks, whose readings aren't counted


class Loss(NamedTuple):
    """The accumulated losses of one component. The count restarts after a day without a loss."""

    part: Part
    name: str  # the name of the bridge, sink, group or log
    messages: int
    last_ms: int  # when the last loss happened, on the commit clock
    total: int  # the component's lifetime loss counter at `last_ms`, if it needs that to recognise a new loss
    is_upper_bound: bool = False  # `messages` may include other topics of the same logs


def loss_puts(
    core: Core, part: Part, name: str, messages: int, *, total: int = 0, is_upper_bound: bool = False
) -> Puts:
    """Return the key-value changes that record a loss at the current time.

    The caller must store them before, or together with, the read position that skips the lost messages.
    """
    earlier = last_loss(core, part, name)
    if earlier is not None and _is_recent(core, earlier):
        messages += earlier.messages
        is_upper_bound |= earlier.is_upper_bound
    return [(_key(part, name), json.dumps([messages, core.time.now_ms(), total, is_upper_bound]).encode())]


def last_loss(core: Core, part: Part, name: str) -> Loss | None:
    """Return the last recorded loss of a part, however old it is."""
    value = core.storage.meta.get(_key(part, name))
    return None if value is None else Loss(part, name, *json.loads(value))


def forget_loss(core: Core, part: Part, name: str) -> None:
    """Delete the recorded loss of a component, because its lifetime loss counter is reset."""
    if last_loss(core, part, name) is not None:
        core.store([(_key(part, name), None)])


def recent_losses(core: Core) -> Iterator[Loss]:
    """Yield the losses that last happened less than a day ago."""
    for key, value in sorted(core.storage.meta.items(_PREFIX)):
        _, part, name = key.decode().split("\0")
        loss = Loss(Part(part), name, *json.loads(value))
        if _is_recent(core, loss):
            yield loss


def note_missed(core: Core, reader: str, log: str, count: int) -> None:
    """Count stored messages that were gone before a session or group got them."""
    core.counters.gap_messages += count
    if earlier := recently_missed(core):
        count += earlier.messages
    core.missed = Missed(count, core.time.now_ms(), reader, log)


def recently_missed(core: Core) -> Missed | None:
    """Return what subscribers have missed, unless the last such loss happened a day ago or earlier."""
    missed = core.missed
    return missed if missed is not None and _is_recent(core, missed) else None


def _is_recent(core: Core, loss: Loss | Missed) -> bool:
    return core.time.age_ms(loss.last_ms) < RECENT_MS


def _key(part: Part, name: str) -> bytes:
    return _PREFIX + f"{part}\0{name}".encode()
