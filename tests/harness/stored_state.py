"""Look at and add to the keys in the data directory of a broker that is stopped."""

import asyncio
from contextlib import closing

from highway.clock import SystemClock
from highway.foundations.stored_keys import kind_of
from highway.storage import DISK, Durability, LogSettings, Storage
from highway.storage.disk.filesystem import read_only


def unknown_keys(directory):
    """Return the stored keys whose prefix the table lacks."""
    with closing(asyncio.new_event_loop()) as loop:
        storage = Storage.open(directory, [], scheduler=loop, clock=SystemClock(), filesystem=read_only(DISK))
        with closing(storage):
            keys = [key for key, _ in storage.meta.items()]
    assert keys, f"{directory} has no stored state"
    return [key for key in keys if kind_of(key) is None]


def copy_session(directory, client_id, count):
    """Store copies of a session as `<client_id>-0` and so on. That is much quicker than as many logins."""
    logs, name = [LogSettings(path.name) for path in (directory / "logs").iterdir()], client_id.encode()
    with (
        closing(asyncio.new_event_loop()) as loop,
        closing(Storage.open(directory, logs, scheduler=loop, clock=SystemClock())) as storage,
    ):
        original = [(key, value) for key, value in storage.meta.items() if key[2:].partition(b"\0")[0] == name]
        for number in range(count):
            copy = [(key.replace(name, b"%b-%d" % (name, number)), value) for key, value in original]
            storage.put(copy, Durability.FAST)
