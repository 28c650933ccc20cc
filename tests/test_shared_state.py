"""What modules share between threads. Each embedded broker has its own threads, but all have the same modules."""

import dataclasses
import enum
import importlib
import logging
import pkgutil
import re
import struct
import threading
from collections import Counter
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from pathlib import PurePath
from types import LazyImportType, MappingProxyType, ModuleType

import pytest
import zstandard

from highway.broker.extensions.bundle import Bundle, decode_bundle, encode_bundle

LAYERS = ("bridge", "broker", "forwarding", "mqtt", "storage")
# Lists, sets and dicts in modules are constant tables, unless they begin empty.
TABLES = (dict, list, set)
CONSTANTS = (
    *(str, bytes, int, float, type(None), tuple, frozenset, range, MappingProxyType, ModuleType, enum.Enum),
    *(re.Pattern, struct.Struct, logging.Logger, datetime, timedelta, timezone, PurePath, LazyImportType),
)
# Every other object, and why several threads may use it.
SHARED = {
    "DISK": "has no state",
    "NO_ITEMS": "stays empty",
    "NO_OFFSETS": "stays empty",
    "NO_TOPICS": "stays empty",
    "NOTHING_IN_FLIGHT": "stays empty",
    "NOT_BEHIND": "stays empty",
    "NO_NOTICES": "stays empty",
    "_ENDED": "stays empty",
    "_NOT_POSTPONED": "stays empty",
    "_LIBC": "caches the functions that it has looked up, and a miss looks up its own",
    "VARINTS": "caches a pure function, and a miss returns its own result",
    "_positions": "caches a pure function, and a miss returns its own result",
    "_known": "caches a pure function, and a miss returns its own result",
    "_numbers": "`next` is atomic, and the numbers only have to rise",
    "_searches": "is changed with single operations, and each search has a lock",
    "_unwritten": "is changed with single operations, and each segment has a lock",
}


def needs_a_reason(value: object) -> bool:
    if type(value) in TABLES:
        return not value
    if isinstance(value, (*CONSTANTS, Callable, threading.local)):
        return False
    if dataclasses.is_dataclass(value):
        return not value.__dataclass_params__.frozen
    return type(value).__module__ not in ("typing", "types")


def test_each_object_that_brokers_share_is_known_to_be_safe() -> None:
    packages = [importlib.import_module(f"highway.{layer}") for layer in LAYERS]
    modules = [found.name for one in packages for found in pkgutil.walk_packages(one.__path__, f"{one.__name__}.")]
    unknown = [
        f"{module}.{name}"
        for module in modules
        for name, value in vars(importlib.import_module(module)).items()
        if not name.startswith("__") and name not in SHARED and needs_a_reason(value)
    ]
    assert unknown == [], "give each broker its own object, or add the reason to SHARED"


def test_each_thread_has_its_own_zstd_contexts_for_bundles(monkeypatch: pytest.MonkeyPatch) -> None:
    made: Counter[str] = Counter()

    def count(name: str) -> None:
        real = getattr(zstandard, name)
        monkeypatch.setattr(zstandard, name, lambda **options: made.update([name]) or real(**options))

    def send_two() -> None:
        for _ in range(2):
            decode_bundle(encode_bundle(Bundle([1], [1], [b"a"], [b""], [b"21.5"])))

    count("ZstdCompressor")
    count("ZstdDecompressor")
    for _ in range(3):
        thread = threading.Thread(target=send_two)
        thread.start()
        thread.join()
    assert made == {"ZstdCompressor": 3, "ZstdDecompressor": 3}
