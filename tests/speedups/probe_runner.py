"""Evaluate expressions, each in a process of its own, because some of them crash it.

`test_probes.py` runs this file in the folder of the probes. The input is a JSON list of pairs: a module, and an expression
to evaluate in it. The output has a line for each. With the path of a library as the argument, the probes are compiled.
"""

import json
import os
import resource
import signal
import sys
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location

from highway import speedups

PATIENCE_S = 60


class Finder:
    """Loads the compiled probes as `speedups.Finder` loads Highway's modules."""

    def __init__(self, path):
        self.path = path
        sys.modules[speedups.LIBRARY] = module_from_spec(spec := spec_from_file_location(speedups.LIBRARY, path))
        spec.loader.exec_module(sys.modules[speedups.LIBRARY])

    def find_spec(self, name, *_):
        if not name.startswith("compiled_"):
            return None
        return spec_from_file_location(name, self.path, loader=speedups._Loader(name, self.path))


def outcome(module, expression):
    try:
        names = vars(import_module(module))
    except Exception as error:  # noqa: BLE001
        return f"{type(error).__name__} at import"
    try:
        return repr(eval(expression, names))
    except Exception as error:  # noqa: BLE001
        return type(error).__name__


def print_outcome(module, expression):
    if child := os.fork():
        if status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
            os.write(1, b"hangs\n" if status == -signal.SIGALRM else b"crash\n")
    else:
        signal.alarm(PATIENCE_S)
        os.write(1, f"{outcome(module, expression)}\n".encode())
        os._exit(0)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    sys.path.insert(0, ".")
    sys.meta_path[:0] = map(Finder, sys.argv[1:])
    for case in json.load(sys.stdin):
        print_outcome(*case)
