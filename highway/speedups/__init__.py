"""Load the optional C module, which speeds up byte-level hot loops. README.md has its rules.

`@prefer_c` replaces a function or class with the C version of the same name. `IN_USE` says whether the module is
loaded. If it isn't, `REASON` says why.
"""

import os
import sys
import zlib
from collections.abc import Callable
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

FOLDER = Path(__file__).parent
SWITCH = "HIGHWAY_NO_SPEEDUPS"  # setting this environment variable disables the C module

# The Python originals of everything decorated with `@prefer_c`, by name. Tests compare them with the C versions.
PYTHON_VERSIONS: dict[str, Callable[..., Any]] = {}


def file_name() -> str:
    """Return the compiled module's file name. It includes a source checksum, so a stale build is never loaded."""
    sources = b"".join(path.read_bytes() for path in sorted(FOLDER.glob("*.[ch]")))
    return f"compiled-{zlib.crc32(sources):08x}.abi3.so"


def obstacle() -> str:
    """Return why this process must neither build nor use the module, or "" if it may."""
    if os.environ.get(SWITCH):
        return f"{SWITCH} is set"
    # The ABI flag "t" marks a free-threaded build.
    if sys.implementation.name != "cpython" or "t" in getattr(sys, "abiflags", ""):
        return "this Python has no stable ABI"
    return ""


def load(path: Path) -> ModuleType:
    """Load the compiled module from `path`. Raises ImportError on failure."""
    name = f"{__name__}.compiled"
    loader = ExtensionFileLoader(name, str(path))
    module = module_from_spec(ModuleSpec(name, loader, origin=str(path)))
    loader.exec_module(module)
    return module


def _find() -> tuple[ModuleType | None, str]:
    """Return (compiled module, ""), or (None, reason) if the module is unavailable."""
    if reason := obstacle():
        return None, reason
    path = FOLDER / file_name()
    if path.exists():
        try:
            return load(path), ""
        except ImportError as error:  # for example, the module was built for another CPU architecture
            return None, f"it can't be loaded: {error}"
    if any(FOLDER.glob("compiled-*.so")):
        return None, "its C files have changed; run `make speedups`"
    return None, "it was not built"


_compiled, REASON = _find()
IN_USE = _compiled is not None


def describe(reason: str | None) -> str:
    """Describe the C module's status for an operator. `reason` is the `REASON` of this process or a running broker."""
    return f"not in use, because {reason}" if reason else "in use"


def prefer_c(function: F) -> F:
    """Return the C function with the name of `function` if the module is in use, and otherwise `function`."""
    PYTHON_VERSIONS[function.__name__] = function
    chosen: F = function if _compiled is None else getattr(_compiled, function.__name__)
    return chosen
