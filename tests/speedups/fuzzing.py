"""Compare the C module with Python on random input, under AddressSanitizer and UndefinedBehaviorSanitizer.

python -m tests.speedups.fuzzing SECONDS [SEED]

It needs Linux and gcc. At the end, LeakSanitizer looks for memory that nothing refers to.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from random import Random

from highway.speedups import SWITCH, load
from highway.speedups.compiler import compile_module
from tests.speedups.comparing import compare
from tests.speedups.inputs import ARGUMENTS
from tests.speedups.name_lists import read_while_growing

SANITIZERS = ["-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-g", "-O1"]
ROUNDS_FOR_THREADS = 500  # a run with threads takes about as long as this many rounds
MODULE = "HIGHWAY_FUZZED_MODULE"  # an environment variable, with the path for the second process


def start(seconds: str, seed: str) -> int:
    """Compile the module, and run this program again with the library of the sanitizer, which must be loaded first."""
    library = subprocess.check_output([os.environ.get("CC", "cc"), "-print-file-name=libasan.so"], text=True).strip()
    with tempfile.TemporaryDirectory() as folder:
        module = Path(folder, "compiled.so")
        compile_module(module, SANITIZERS)
        environment = {
            MODULE: str(module),
            SWITCH: "1",  # the Python versions must not call C themselves
            "LD_PRELOAD": library,
            "PYTHONMALLOC": "malloc",  # Python's own allocator would hide the bounds of small objects
            "ASAN_OPTIONS": "leak_check_at_exit=0",  # Python doesn't free everything when it ends
        }
        command = [sys.executable, "-m", "tests.speedups.fuzzing", seconds, seed]
        return subprocess.run(command, env=os.environ | environment, check=False).returncode


def fuzz(seconds: float, seed: int) -> None:
    compiled, rng = load(Path(os.environ[MODULE])), Random(seed)
    sys.setswitchinterval(0.0001)  # threads take turns as often as in the broker
    print(f"seed {seed}", flush=True)  # noqa: T201
    rounds, accepted = 0, Counter()
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        rounds += 1
        for name, make in ARGUMENTS.items():
            arguments = make(rng)
            try:
                accepted[name] += compare(compiled, name, arguments)
            except Exception as error:
                error.add_note(f"in {name}{arguments!r}")
                raise
        if rounds % ROUNDS_FOR_THREADS == 0:
            read_while_growing(compiled.NameLists, rng)
    print(f"{rounds} inputs for each function; accepted: {dict(accepted)}")  # noqa: T201


if __name__ == "__main__":
    duration = sys.argv[1]
    given_seed = sys.argv[2] if len(sys.argv) > 2 else str(int(time.time()))
    if MODULE not in os.environ:
        sys.exit(start(duration, given_seed))
    fuzz(float(duration), int(given_seed))
    # Not in a function, because LeakSanitizer doesn't see local variables and would report their values.
    sys.exit(ctypes.CDLL(None)["__lsan_do_recoverable_leak_check"]())
