"""Load the code of an optional feature without stalling the event loop.

An import takes up to a second, and the first use of a lazy name imports in the thread that uses it. So code on the
event loop awaits `load_module` first. `tests/server/test_lazy_imports.py` checks that for every lazy import.
"""

import asyncio
import sys
from importlib import import_module
from types import ModuleType


async def load_module(name: str) -> ModuleType:
    """Return a module, and import it in a thread if necessary. Raises ImportError."""
    module = sys.modules.get(name)
    # A module is listed as soon as its import begins. Using it then would wait for the thread that imports it.
    if module is None or getattr(module.__spec__, "_initializing", False):
        return await asyncio.to_thread(import_module, name)
    return module
