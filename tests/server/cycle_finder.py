"""`highway` without a garbage collector. After SIGUSR1 it prints the reference cycles that are garbage, as JSON."""

import gc
import json
import signal
import sys
from itertools import chain
from types import FrameType, FunctionType, GeneratorType

import highway.bridge.bridge  # noqa: F401  an import leaves garbage once, and the first bridge or sink would cause it
from highway.cli.main import run
from highway.server.garbage_collector import Collector


def name_of(found):
    """Return the name of an object's class, or of its code, with the module."""
    if isinstance(found, FunctionType | type):
        return f"{found.__module__}.{found.__qualname__}"
    if isinstance(found, GeneratorType) and found.gi_frame is not None:
        found = found.gi_frame
    if isinstance(found, FrameType):
        return f"{found.f_globals['__name__']}.{found.f_code.co_qualname}"
    return name_of(type(found))


def _reference_counts(objects):
    return {id(found): sys.getrefcount(found) for found in objects}


def find_garbage():
    """Return, for the id of each object that is garbage, its name and the ids of the objects that it refers to.

    `gc.DEBUG_SAVEALL` would miss cycles through a generator: the collector closes it first, which frees them.
    """
    objects = gc.get_objects()
    (own,) = _reference_counts([[]]).values()  # those of the list and of counting, which depend on the Python
    outside = {key: count - own for key, count in _reference_counts(objects).items()}
    targets = {id(found): [id(target) for target in gc.get_referents(found)] for found in objects}
    for target in chain.from_iterable(targets.values()):
        if target in outside:
            outside[target] -= 1
    alive = [key for key, references in outside.items() if references > 0]
    while alive:
        alive += targets.pop(alive.pop(), ())
    return {id(found): (name_of(found), targets[id(found)]) for found in objects if id(found) in targets}


def names_in_cycles(garbage):
    """Return the names of the garbage, without that of objects which only hang on a cycle."""
    while leaves := [key for key, (_, targets) in garbage.items() if garbage.keys().isdisjoint(targets)]:
        for key in leaves:
            del garbage[key]
    return sorted({name for name, _ in garbage.values()})


def report(*_):
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(60)  # no other thread may change a reference meanwhile
    names = names_in_cycles(find_garbage())
    sys.setswitchinterval(interval_s)
    gc.collect()
    sys.stderr.write(f"cycles: {json.dumps(names)}\n")


Collector.start = lambda _: gc.freeze()
signal.signal(signal.SIGUSR1, report)
sys.exit(run())
