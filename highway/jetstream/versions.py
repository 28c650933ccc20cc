"""All running nodes of a cluster have one format: of what they store, and of what they ask each other.

The format is a subject of the stream `HW_keys`, and the answer to a ping. A node refuses a later format, and raises an
earlier one only while no other node may be online.

The releases up to 0.2.0 don't read it. But they begin by giving this stream their own settings, and the servers refuse
that, because `deny_delete` can't be turned off. So they stop before they change anything.
"""

from collections.abc import Mapping
from typing import Any

from highway.errors import StorageError

FORMAT = 7  # raise it when the nodes of the last release can't work beside new ones
MARKED_STREAM = "HW_keys"
_PREFIX = "hw.format."
MARK: Mapping[str, Any] = {"subjects": ["hw.keys", f"{_PREFIX}{FORMAT}"], "deny_delete": True}


def format_of(config: Mapping[str, Any]) -> int:
    """Return the format in the settings of `MARKED_STREAM`, or 0. Raises StorageError if it is a later one."""
    marks = [subject.removeprefix(_PREFIX) for subject in config.get("subjects", ()) if subject.startswith(_PREFIX)]
    found = max((int(mark) for mark in marks if mark.isdecimal()), default=0)
    if found > FORMAT:
        why = f"a later version of Highway has given the streams format {found}, and this one knows up to {FORMAT}"
        raise StorageError(why, "give this node the version of the others")
    return found


def other_version(node: str) -> StorageError:
    """Return the error of a node that can't start beside another one."""
    why = f"a node with another version of Highway is running: node={node}"
    return StorageError(why, "to upgrade, stop all nodes first; the NATS servers must run")
