"""One empty dict for all objects that have nothing to put into theirs.

An empty dict takes 64 bytes, and one that had an item 224. A session would have a dozen of them, and a fleet has 100,000
sessions. Reading and removing work as with any dict. To add an item, first make it a dict of its own:

    self.groups = self.groups or {}
"""

from typing import Any, NoReturn


class _NoItems(dict[Any, Any]):
    __slots__ = ()

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise TypeError("NO_ITEMS is shared, and must stay empty")

    __setitem__ = __ior__ = setdefault = update = _refuse


NO_ITEMS: Any = _NoItems()
