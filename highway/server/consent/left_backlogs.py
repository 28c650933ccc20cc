"""The removed bridges, sinks and named groups whose backlog waits for the operator.

Their positions don't show that, because those of bridges and sinks stay stored for ever.

    6/l NUL <name>    JSON: `OrphanedBacklog`, without its `target`
    6/t NUL <name>    the `target`, which the previous release would refuse in that list
"""

import json
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from highway.broker.core import Core
from highway.foundations.stored_keys import FORMER_READER

_PREFIX = FORMER_READER + b"l\0"
_TARGET = FORMER_READER + b"t\0"


class OrphanedBacklog(NamedTuple):
    """What is known about a removed name."""

    kind: str  # "bridge", "sink" or "group"
    successors: list[str]  # the names that were added with its removal, or since
    followers: Sequence[str] = ()  # the successors that have had all its topics ever since they were added
    is_ordered: bool = False  # whether a group had the key `ordered`
    max_deliveries: int | None = None  # a group's
    target: str = ""  # a sink's fingerprint, if it is known


def left_backlogs(core: Core) -> dict[str, OrphanedBacklog]:
    """Return the marked names. A group has its full name."""
    meta = core.storage.meta
    marks = {
        key.removeprefix(_PREFIX): OrphanedBacklog(*json.loads(value)) for key, value in sorted(meta.items(_PREFIX))
    }
    return {
        name.decode(): one._replace(target=(meta.get(_TARGET + name) or b"").decode()) for name, one in marks.items()
    }


def mark_left(core: Core, name: str, left: OrphanedBacklog) -> None:
    """Record that a removed name waits for the operator."""
    *mark, target = left
    core.store(
        [(_PREFIX + name.encode(), json.dumps(mark).encode()), (_TARGET + name.encode(), target.encode() or None)]
    )


def unmark_left(core: Core, names: Iterable[str]) -> None:
    """Delete the marks of those names that have one."""
    marked = left_backlogs(core).keys() & names
    core.store([(prefix + name.encode(), None) for name in marked for prefix in (_PREFIX, _TARGET)])
