"""Remove what differs between two processes that take the same steps, so that the broker sends the same packets.

- A set of objects is ordered by their addresses. In a run, an object gets its hash from the seed and a counter instead.
  Compiled code calls no patched `__init__`, so all objects of a compiled class share one hash, which leaves their order to
  that of their insertion. So a seed repeats only if both runs are compiled, or both interpreted.
- The garbage collector decides when a weak set loses a member of a reference cycle. In a run, the collector is off.
- A set of strings is ordered by `PYTHONHASHSEED`, which Python reads only at its start. `tests.campaign.processes` sets it.
"""

import gc
import sys
import zlib
from contextlib import contextmanager
from functools import cache
from inspect import isfunction
from itertools import count

import pytest

from highway import speedups

PACKAGES = ("highway.broker.", "highway.jetstream.", "highway.storage.", "tests.broker.model.claims")


@contextmanager
def repeatable(seed):
    """Make the order of sets depend only on `seed`, for the objects that are created within this context."""
    hashes = {}  # by address, because many classes have no slot to spare, and a reference would keep the object alive

    def assigning_a_hash(kind, initialise):
        # Each class counts for itself, because caches that outlive a run save some objects of other classes.
        first = zlib.crc32(f"{seed} {kind.__name__}".encode())
        numbers = count(first)

        def wrapper(self, *arguments, **options):
            if type(self) is kind:  # and not again in `super().__init__`
                hashes[id(self)] = hash((first, next(numbers)))
            initialise(self, *arguments, **options)

        return wrapper

    def assigned_hash(self):
        return hashes.get(id(self)) or object.__hash__(self)

    with pytest.MonkeyPatch.context() as patches:
        for kind, initialise in _hashed_by_address().items():
            patches.setattr(kind, "__init__", assigning_a_hash(kind, initialise))
            patches.setattr(kind, "__hash__", assigned_hash)
        for kind in _compiled_and_hashed_by_address():
            shared = zlib.crc32(f"{seed} {kind.__name__}".encode())
            patches.setattr(kind, "__hash__", lambda _, shared=shared: shared)
        gc.disable()
        try:
            yield
        finally:
            gc.collect(0)  # the coroutines of killed brokers may use their sets once more
            gc.enable()


@cache
def _hashed_by_address():
    """Return the interpreted classes that have Python's default hash, each with its `__init__`."""
    return {
        kind: kind.__init__ for kind in _with_default_hash() if _has_own_initialiser(kind) and not _is_compiled(kind)
    }


@cache
def _compiled_and_hashed_by_address():
    return [kind for kind in _with_default_hash() if _is_compiled(kind)]


@cache
def _with_default_hash():
    modules = [module for name, module in sys.modules.items() if name.startswith(PACKAGES)]
    return [
        kind
        for module in modules
        for kind in vars(module).values()
        if isinstance(kind, type) and kind.__module__ == module.__name__ and kind.__hash__ is object.__hash__
    ]


def _is_compiled(kind):
    return not speedups.why_unused() and any(base.__module__ in speedups.COMPILED for base in kind.__mro__)


def _has_own_initialiser(kind):
    """Return False for the placeholder of a `Protocol`, which replaces itself at its first call."""
    return isfunction(kind.__init__) and kind.__init__.__module__ != "typing"
