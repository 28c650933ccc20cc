"""Look at the keys in the data directory of a broker that is stopped."""

import asyncio
from contextlib import closing

from highway.clock import SystemClock
from highway.storage import DISK, Storage
from highway.storage.disk.filesystem import read_only
from highway.stored_keys import kind_of


def unknown_keys(directory):
    """Return the stored keys whose prefix the table lacks."""
    with closing(asyncio.new_event_loop()) as loop:
        storage = Storage.open(directory, [], scheduler=loop, clock=SystemClock(), filesystem=read_only(DISK))
        with closing(storage):
            keys = [key for key, _ in storage.meta.items()]
    assert keys, f"{directory} has no stored state"
    return [key for key in keys if kind_of(key) is None]
