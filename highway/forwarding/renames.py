"""Give a renamed bridge or sink everything that it had under its old name.

A reload only stores the rename. From then on, the old name runs nowhere, and the node that runs the new name completes
the rename. So neither a crash nor the order in which nodes reload can lose the backlog.

    6/r NUL <old name>    JSON: `Renamed`
    6/i NUL <sink>        the name from which the sink's client id is built, if that isn't its own

A sink finds its rows and files by its client id, so that it writes nothing twice after a crash. A rename therefore
swaps the ids of the two names. The old name gets the unused one, because it may be added again.

The state of the old name stays stored, as that of any removed bridge or sink does.

Owner: the event loop.
"""

import json
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import NamedTuple

from highway.broker import Broker
from highway.broker.core import Core, Puts
from highway.foundations.stored_keys import BRIDGE_FETCHED, FORMER_READER, FORWARDING_POSITION, Trait, prefixes_with

from .filter_periods import FilterPeriod, FilterPeriods, Selector
from .positions import ForwarderState, Positions

_RENAMED = FORMER_READER + b"r\0"
_ID_NAME = FORMER_READER + b"i\0"
_KEYS_AT_ONCE = 100  # a bridge has a key for each retained value, and a cluster limits the size of a write


class Renamed(NamedTuple):
    """What has become of an old name."""

    new: str
    is_complete: bool = False
    has_followed: bool = False  # `new` has run with all topics of the old name ever since it was added


def stored_memory(core: Core, name: str) -> ForwarderState | None:
    """Return the stored state of a bridge or sink; None if it has never run."""
    stored = core.storage.meta.get(FORWARDING_POSITION + name.encode())
    return None if stored is None else ForwarderState(**json.loads(stored))


def stored_selectors(core: Core, name: str) -> list[Selector]:
    """Return the topics that a bridge or sink sent when it last ran."""
    memory = stored_memory(core, name)
    periods = () if memory is None else memory.filter_periods or ()
    return FilterPeriods(map(FilterPeriod.from_stored, periods)).current


@asynccontextmanager
async def stored_positions(broker: Broker, name: str, former: Iterable[Selector] = ()) -> AsyncIterator[Positions]:
    """Load the positions of a bridge or sink that has run, but doesn't run here. Raises StorageError.

    They include those in the logs of its `former` topics.
    """
    positions = Positions(broker, name, stored_selectors(broker.core, name), from_earliest=False)
    positions.topic_filters += [one.topic_filter for one in former]
    try:
        await positions.look_for_logs()
        yield positions
    finally:
        positions.release()


class Renames:
    """The stored renames."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._meta = core.storage.meta

    def by_old_name(self) -> dict[str, Renamed]:
        stored = sorted(self._meta.items(_RENAMED))
        return {key.removeprefix(_RENAMED).decode(): Renamed(*json.loads(value)) for key, value in stored}

    def incomplete(self) -> dict[str, str]:
        """Return {old name: new name} for the renames whose backlog isn't handed over yet."""
        return {old: renamed.new for old, renamed in self.by_old_name().items() if not renamed.is_complete}

    def id_name(self, sink: str) -> str:
        """Return the name from which a sink's client id is built."""
        stored = self._meta.get(_ID_NAME + sink.encode())
        return sink if stored is None else stored.decode()

    def begin(self, old: str, new: str, *, has_followed: bool = False) -> None:
        """Store a rename, unless another node has."""
        renamed = self.by_old_name()
        if old in renamed and renamed[old].new == new:
            return
        puts: Puts = [_put(old, Renamed(new, has_followed=has_followed)), (_RENAMED + new.encode(), None)]
        # The state of a name that was renamed itself is outdated: it would send again what its successor has sent.
        is_outdated = new in renamed and renamed[new].is_complete
        is_first = new not in self.incomplete().values()
        if is_first and (is_outdated or stored_memory(self._core, new) is None):
            puts.append((FORWARDING_POSITION + new.encode(), None))
            puts += [(_ID_NAME + one.encode(), self.id_name(other).encode()) for one, other in ((old, new), (new, old))]
        self._core.store(puts)

    def forget(self, names: Iterable[str]) -> None:
        """Let old names run again, because an edit has added them."""
        self._core.store([(_RENAMED + name.encode(), None) for name in self.by_old_name().keys() & names])

    def complete(self, old: str, new: str) -> None:
        self._core.store([_put(old, Renamed(new, is_complete=True))])

    def copy_state(self, new: str) -> None:
        """Let a name that has never run continue exactly where its old name has stopped. Call this before it starts."""
        old = next((old for old, name in self.incomplete().items() if name == new), None)
        if old is None or stored_memory(self._core, new) is not None:
            return
        values: dict[bytes, bytes | None] = {}
        for prefix in prefixes_with(Trait.OF_FORWARDER):
            source, target = prefix + old.encode(), prefix + new.encode()
            values |= dict.fromkeys(self._state_at(target))
            values |= {target + key.removeprefix(source): value for key, value in self._state_at(source).items()}
        # The memory comes last, so that a crash before it only repeats the copy.
        memory_key = FORWARDING_POSITION + new.encode()
        last = [(memory_key, values.pop(memory_key, None)), _put(old, Renamed(new, is_complete=True))]
        puts = list(values.items())
        for start in range(0, len(puts), _KEYS_AT_ONCE):
            self._core.store(puts[start : start + _KEYS_AT_ONCE])
        self._core.store(last)

    def copy_bookmarks(self, old: str, new: str) -> None:
        """Replace the bookmarks of a stopped bridge with those of its old name."""
        self._core.store([(BRIDGE_FETCHED + new.encode(), self._meta.get(BRIDGE_FETCHED + old.encode()))])

    def _state_at(self, head: bytes) -> dict[bytes, bytes]:
        own = self._meta.get(head)
        return dict(self._meta.items(head + b"\0")) | ({} if own is None else {head: own})


def _put(old: str, renamed: Renamed) -> tuple[bytes, bytes]:
    return _RENAMED + old.encode(), json.dumps(renamed).encode()
