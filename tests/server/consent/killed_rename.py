"""Run a broker whose disk keeps only a part of what a rename stores.

python -m tests.server.consent.killed_rename STEP serve ...

With a number as STEP, the broker stores nothing after that many writes of `Renames`, and is killed once these are
durable. With `positions`, no bridge or sink stores its position, as if each kill came just before that.
"""

import itertools
import os
import signal
import sys
from types import SimpleNamespace

from highway.cli import main
from highway.forwarding.positions import Positions
from highway.forwarding.renames import Renames
from highway.storage import Durability


def _kill_after(last_write):
    create, writes = Renames.__init__, itertools.count(1)

    def create_with_counted_writes(renames, core):
        def store(puts):
            core.store(puts)
            if puts and next(writes) == last_write:
                core.storage.after(Durability.SAFE, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
                type(core.storage).put = lambda *_, **__: None

        create(renames, SimpleNamespace(storage=core.storage, store=store))

    Renames.__init__ = create_with_counted_writes


if __name__ == "__main__":
    step, *words = sys.argv[1:]
    if step == "positions":
        Positions._puts = lambda *_: []
    else:
        _kill_after(int(step))
    sys.exit(main.run(words))
