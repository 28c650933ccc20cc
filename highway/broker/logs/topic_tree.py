"""The records of topics by the levels of their names, so that a new filter finds those that it matches.

Unlike a `TopicMap`, it has no table by name and no node for a handful of names. So a topic takes 75 bytes here instead of
230, and the topics of one sensor are in one tuple. Records are only added; the owner begins a new tree from time to time.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, TypeAlias

from highway.mqtt.topics import matches

if TYPE_CHECKING:
    from .router import Route


# The next levels, and None for the names that end here. A tuple has all records below its level.
_Node: TypeAlias = "dict[bytes | None, _Node | tuple[Route, ...]]"

MAX_TUPLE = 8


class TopicTree:
    """Topic records, with look-up by filter."""

    def __init__(self) -> None:
        self._root: _Node = {}
        self.records = 0
        self.nodes = 0

    def add(self, route: Route) -> None:
        node = self._root
        self.records += 1
        for depth, level in enumerate([*route.topic_name.split(b"/"), None]):
            child = node.get(level, ())
            if isinstance(child, tuple):
                if len(child) < MAX_TUPLE or level is None:
                    node[level] = (*child, route)
                    return
                child = node[level] = _by_level(child, depth + 1)
                self.nodes += 1
            node = child

    def __iter__(self) -> Iterator[Route]:
        return iter(_below([self._root]))

    def match(self, topic_filter: bytes) -> list[Route]:
        """Return the records whose names match a filter."""
        nearby: list[Route] = []
        nodes = [self._root]
        for level in [*topic_filter.split(b"/"), None]:
            if level == b"#":
                nearby += _below(nodes)
                break
            parents, nodes = nodes, []
            for parent in parents:
                for child in parent.values() if level == b"+" else [parent.get(level, ())]:
                    if isinstance(child, tuple):
                        nearby += child
                    else:
                        nodes.append(child)
            if not nodes:
                break
        return [route for route in nearby if matches(topic_filter, route.topic_name)]


def _by_level(routes: tuple[Route, ...], depth: int) -> _Node:
    """Return a node that divides records by the level with the index `depth`."""
    groups: dict[bytes | None, tuple[Route, ...]] = {}
    for route in routes:
        levels = route.topic_name.split(b"/")
        level = levels[depth] if depth < len(levels) else None
        groups[level] = (*groups.get(level, ()), route)
    return dict(groups)


def _below(nodes: list[_Node]) -> list[Route]:
    found: list[Route] = []
    for node in nodes:  # the list grows while it is read
        for child in node.values():
            if isinstance(child, tuple):
                found += child
            else:
                nodes.append(child)
    return found
