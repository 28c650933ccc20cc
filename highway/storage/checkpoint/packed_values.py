"""Keys and values that are written often and hardly ever read, compressed in memory.

The broker has objects for its sessions, and reads their stored keys at the start. Afterwards, only snapshots and changes
of subscriptions read them. In a dict they would take 800 bytes for each session; here they take about 100.

The keys are divided among pages by their hash. A page has a compressed dict, and the changes since that was compressed.
"""

import marshal
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from zlib import crc32  # unlike `hash`, it gives each run the same order of keys

from highway.compression import compress, decompressor

# With 100,000 keys, a page has 100. Reading one key decompresses its page.
_PAGES = 1024
# A page is compressed again after this many changed keys, plus a share of its size. So a change has a constant cost.
_FEW_CHANGES = 8
_KEYS_FOR_A_CHANGE = 16
_MARSHAL_VERSION = 2  # later ones look for repeated objects, which takes time and finds none


@dataclass(slots=True)
class _Page:
    packed: bytes = b""
    changes: dict[bytes, bytes | None] = field(default_factory=dict)  # None: the key is deleted
    max_changes: int = _FEW_CHANGES

    def unpack(self) -> dict[bytes, bytes]:
        """Return the current keys and values."""
        values: dict[bytes, bytes] = marshal.loads(decompressor().decompress(self.packed)) if self.packed else {}  # noqa: S302
        for key, value in self.changes.items():
            if value is None:
                values.pop(key, None)
            else:
                values[key] = value
        return values

    def pack(self, values: dict[bytes, bytes]) -> None:
        """Replace all keys and values."""
        # The result of `compress` keeps the memory of the worst case. Its copy doesn't.
        self.packed = bytes(memoryview(compress(marshal.dumps(values, _MARSHAL_VERSION)))) if values else b""
        self.changes = {}
        self.max_changes = _FEW_CHANGES + len(values) // _KEYS_FOR_A_CHANGE


class PackedValues:
    """The methods of a dict that `Meta` needs. The keys have no particular order."""

    def __init__(self, items: Iterable[tuple[bytes, bytes]] = ()) -> None:
        self._pages: defaultdict[int, _Page] = defaultdict(_Page)
        by_page: defaultdict[int, dict[bytes, bytes]] = defaultdict(dict)
        for key, value in items:
            by_page[crc32(key) % _PAGES][key] = value
        for number, page_values in by_page.items():
            self._pages[number].pack(page_values)

    def get(self, key: bytes) -> bytes | None:
        page = self._pages[crc32(key) % _PAGES]
        return page.changes[key] if key in page.changes else page.unpack().get(key)

    def __setitem__(self, key: bytes, value: bytes | None) -> None:
        page = self._pages[crc32(key) % _PAGES]
        page.changes[key] = value
        if len(page.changes) > page.max_changes:
            page.pack(page.unpack())

    def pop(self, key: bytes, _default: None) -> None:
        """Delete a key if it exists, without reading its value."""
        self[key] = None

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield all keys and values, a page at a time. They must not change meanwhile."""
        for page in self._pages.values():
            yield from page.unpack().items()

    def copy(self) -> "PackedValues":
        other = PackedValues()
        for number, page in self._pages.items():
            other._pages[number] = _Page(page.packed, page.changes.copy(), page.max_changes)
        return other
