"""Find what keeps growing after the longest period of the site has passed, which is that of a session."""

# ruff: noqa: ASYNC240  the clocks stand still while a check blocks the event loop

import gc
import itertools
import json
import os
import sys
import threading
from array import array
from collections import Counter, deque
from pathlib import Path

from highway.broker.topic_tables import TopicCache

SAMPLES = 4
SETTLED_DAY = 92
WEEK = 7
# Anything that is left behind by each message, connection or night adds at least one item a day.
LEAK_PER_DAY = 0.5
_CONTAINERS = dict | list | set | tuple | deque

# What may grow, with the items a day that it may add. A new cache with its own limit needs a line here.
ALLOWED_PER_DAY = {
    # A compacted log keeps an emptied segment for each day, and a history a few for each month: see docs/sizing.md.
    "files of the centre": 2.5,
    **dict.fromkeys(["Segment", "SegmentHeader", "BulkWriter", "LogWriter.segments", "StoredPostings"], 1.5),
    **dict.fromkeys(["SparseIndex", "SparseIndex._offsets", "SparseIndex._positions", "SparseIndex._max_ms"], 3),
    "StoredPostings._table": 5,
    # The read cache, up to `storage.cache_bytes`.
    **dict.fromkeys(["RecordBatch", "RecordBatch._by_topic", "BatchCache._batches", "BatchCache._bases"], 8),
    "Columns": 8,  # of those batches that were decoded
    **dict.fromkeys(["RecordBatch._columns", "RecordBatch._topics"], 60),
    # Caches that are cleared when they are full: of topics, of properties, and of the rates of client ids.
    **dict.fromkeys(["Route", "Router._routes"], 3),
    **dict.fromkeys(["TopicTree._root", "Publisher._known_topics", "PublishDecoder.known_topics"], 6),
    **dict.fromkeys(["MessageProperties", "TokenBuckets._known"], 9),
    # The broker's state has a fixed number of pages, and each is packed after a few changes.
    **dict.fromkeys(["_Page", "_Page.changes", "PackedValues._pages"], 4),
    # The journal's frames since the last snapshot, up to `storage.checkpoint_bytes`. A quiet broker needs years for that.
    **dict.fromkeys(["Committer._frame_entries", "Committer._frame_positions", "Committer._frame_sequences"], 100),
    # All of the above, and what libraries keep.
    "blocks of memory": 500,
}


def _items_in(value, seen):
    """Count the items in a container and in the containers that it holds. Those of a fixed size count as empty."""
    if isinstance(value, TopicCache) or (isinstance(value, deque) and value.maxlen is not None):
        return 0
    if isinstance(value, bytearray | array):
        return len(value)
    if not isinstance(value, _CONTAINERS) or id(value) in seen:
        return 0
    seen.add(id(value))
    members = list(value.values() if isinstance(value, dict) else value)
    return len(members) + sum(_items_in(member, seen) for member in members)


def _attributes_of(found):
    slots = [name for kind in type(found).__mro__ for name in vars(kind).get("__slots__", ())]
    slots += getattr(found, "__mypyc_attrs__", ())  # a compiled class has no `__slots__`
    return {name: getattr(found, name, None) for name in slots if name != "__weakref__"} | getattr(
        found, "__dict__", {}
    )


def census():
    """Count the objects of each of Highway's classes, and the items in each attribute and global variable."""
    gc.unfreeze()
    gc.collect()
    sizes = Counter({"blocks of memory": sys.getallocatedblocks()})
    owners = [(name, vars(module)) for name, module in sys.modules.items() if name.startswith("highway.")]
    for found in gc.get_objects():
        kind = type(found)
        if str(kind.__module__).startswith("highway.") and not isinstance(found, type):
            sizes[kind.__name__] += 1
            owners.append((kind.__name__, _attributes_of(found)))
    for owner, attributes in owners:
        for name, value in attributes.items():
            if not name.startswith("__"):
                sizes[f"{owner}.{name}"] += _items_in(value, set())
    gc.freeze()
    return sizes


def find_leaks(samples, apart_days):
    """Return the sizes of everything that has grown from each sample to the next, and by more than is allowed."""
    leaks = {}
    for name in samples[-1]:
        sizes = [sample.get(name, 0) for sample in samples]
        least_per_day = min(later - earlier for earlier, later in itertools.pairwise(sizes)) / apart_days
        if least_per_day >= LEAK_PER_DAY + ALLOWED_PER_DAY.get(name, 0):
            leaks[name] = sizes
    return leaks


class Growth:
    """Takes samples on the same day of the week, evenly from `SETTLED_DAY` to the end. A shorter run has none."""

    def __init__(self, site, days):
        self._site = site
        self._apart_days = (days - 1 - SETTLED_DAY) // (SAMPLES - 1) // WEEK * WEEK
        self._days = [days - 1 - number * self._apart_days for number in range(SAMPLES) if self._apart_days > 0]
        self._samples = []

    async def note(self, day):
        if day not in self._days:
            return
        sizes = census()
        sizes["descriptors"] = len(os.listdir("/dev/fd"))  # noqa: PTH208  only their number counts
        sizes["threads"] = threading.active_count()
        for broker, storage in self._site.storages.items():
            sizes[f"stored keys of the {broker}"] = sum(1 for _ in storage.meta.items(b""))
            sizes[f"metrics of the {broker}"] = (await self._site.get("/metrics", broker)).body.count(b"\n")
            sizes[f"files of the {broker}"] = sum(path.is_file() for path in Path(broker).rglob("*"))
        self._samples.append(json.dumps(sizes))  # as one block of memory, because later samples count it
        print(f"day {day}:", {name: size for name, size in sizes.items() if " " in name}, flush=True)  # noqa: T201

    def check(self):
        if self._samples:
            leaks = find_leaks(list(map(json.loads, self._samples)), self._apart_days)
            assert not leaks, f"these keep growing, in samples {self._apart_days} days apart: {leaks}"
