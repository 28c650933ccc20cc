"""Write a snapshot of the keys without a running storage."""

from highway.foundations.coroutines import run
from highway.storage.checkpoint import snapshot


def write_snapshot(filesystem, directory, items, entry):
    async def at_once(work):
        work()

    run(snapshot.write_snapshot(filesystem, directory, items, entry, at_once))
