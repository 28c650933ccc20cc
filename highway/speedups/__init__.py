"""The optional C module for loops over bytes. README.md has its rules.

A function or class with `@prefer_c` is replaced by the one of the same name in C, if the module is in use. `IN_USE` says
whether it is, and `REASON` why not.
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
SWITCH = "HIGHWAY_NO_SPEEDUPS"  # an environment variable

# The functions with `@prefer_c` by name, for the tests that compare both versions.
PYTHON_VERSIONS: dict[str, Callable[..., Any]] = {}


def file_name() -> str:
    """Return the name of the compiled module. It has a checksum of the C files, so an outdated build is never found."""
    sources = b"".join(path.read_bytes() for path in sorted(FOLDER.glob("*.[ch]")))
    return f"compiled-{zlib.crc32(sources):08x}.abi3.so"


def obstacle() -> str:
    """Return why this process must neither build nor use the module, or "" if it may."""
    if os.environ.get(SWITCH):
        return f"{SWITCH} is set"
    if sys.implementation.name != "cpython" or "t" in getattr(sys, "abiflags", ""):  # "t" is for free threading
        return "this Python has no stable ABI"
    return ""


def load(path: Path) -> ModuleType:
    """Return the compiled module in a file. Raises ImportError if it can't be loaded."""
    name = f"{__name__}.compiled"
    loader = ExtensionFileLoader(name, str(path))
    module = module_from_spec(ModuleSpec(name, loader, origin=str(path)))
    loader.exec_module(module)
    return module


def _find() -> tuple[ModuleType | None, str]:
    """Return the compiled module, or None and the reason."""
    if reason := obstacle():
        return None, reason
    path = FOLDER / file_name()
    if path.exists():
        try:
            return load(path), ""
        except ImportError as error:  # for example, it was built for another processor
            return None, f"it can't be loaded: {error}"
    if any(FOLDER.glob("compiled-*.so")):
        return None, "its C files have changed; run `make speedups`"
    return None, "it was not built"


_compiled, REASON = _find()
IN_USE = _compiled is not None


def describe(reason: str | None) -> str:
    """Return the words for an operator, from the `REASON` of this process or of a running broker."""
    return f"not in use, because {reason}" if reason else "in use"


def prefer_c(function: F) -> F:
    """Return the C function with the name of `function` if the module is in use, and otherwise `function`."""
    PYTHON_VERSIONS[function.__name__] = function
    chosen: F = function if _compiled is None else getattr(_compiled, function.__name__)
    return chosen
