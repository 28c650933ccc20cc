"""The file DEVICES in the data directory, with which the list of devices survives a restart.

It has JSON Lines. The first line says which messages it covers: those below `ends`, except for the ranges in `unread`.

    {"format": 1, "ends": {"plant": 81233}, "unread": {"plant": [[0, 500]]}}
    {"topics": [["plant/press", 1790000000000, "client id", [60000, 60010]], ...], "users": {"plant/press": "name"}}
    {"refusals": [["client id", 1790000000000, "reason", "address"], ...]}

The topics can be found in the logs again, so the file isn't in backups, and a damaged one is ignored. Both functions block.
"""

import json
import logging
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from highway.broker.devices import Device, Refusal
from highway.storage import DISK, replace_file

logger = logging.getLogger("highway.server")

DEVICES = "DEVICES"
_FORMAT = 1
_LINE_ROWS = 500  # the event loop can't run while another thread encodes or decodes a line


@dataclass
class StoredDevices:
    """The content of the file."""

    ends: dict[str, int] = field(default_factory=dict)
    unread: dict[str, list[range]] = field(default_factory=dict)
    topics: list[Device] = field(default_factory=list)
    refusals: dict[str, Refusal] = field(default_factory=dict)


def write_devices(path: Path, stored: StoredDevices) -> None:
    """Replace the file atomically. Raises OSError."""
    replace_file(DISK, path, (json.dumps(line).encode() + b"\n" for line in _lines(stored)))


def _lines(stored: StoredDevices) -> Iterator[dict[str, object]]:
    unread = {log: [[part.start, part.stop] for part in parts] for log, parts in stored.unread.items()}
    yield {"format": _FORMAT, "ends": stored.ends, "unread": unread}
    topics, clients = stored.topics, list(stored.refusals)
    for start in range(0, len(topics), _LINE_ROWS):
        devices = {device.topic_name.decode(): device for device in topics[start : start + _LINE_ROWS]}
        rows = [(name, device.last_ms, device.client_id, device.samples_ms) for name, device in devices.items()]
        yield {"topics": rows, "users": {name: device.user for name, device in devices.items() if device.user}}
    for start in range(0, len(clients), _LINE_ROWS):
        refusals = [(name, *stored.refusals[name]) for name in clients[start : start + _LINE_ROWS]]
        yield {"refusals": refusals}


def read_devices(path: Path) -> StoredDevices:
    """Return the content of the file; nothing if it is missing or damaged."""
    try:
        return _read(path)
    except FileNotFoundError:
        return StoredDevices()
    except (OSError, ValueError, LookupError, TypeError, AttributeError, OverflowError) as error:
        logger.warning("can't read %s, so the devices are searched in the logs: %s", path, error)
        return StoredDevices()


def _read(path: Path) -> StoredDevices:
    with path.open("rb") as file:
        head = json.loads(file.readline())
        if head["format"] != _FORMAT:
            raise ValueError(f"it has format {head['format']}, not {_FORMAT}")
        stored = StoredDevices({log: int(end) for log, end in head["ends"].items()})
        stored.unread = {log: [range(start, end) for start, end in parts] for log, parts in head["unread"].items()}
        for line in map(json.loads, file):
            users = line.get("users", {})
            for name, last, client_id, intervals_ms in line.get("topics", ()):
                last_ms = int(last)
                device = Device(name.encode(), last_ms, sys.intern(str(client_id)), last_ms)
                device.intervals_ms = tuple(map(int, intervals_ms))
                device.user = sys.intern(str(users[name])) if name in users else None
                stored.topics.append(device)
            for name, when_ms, reason, peer in line.get("refusals", ()):
                stored.refusals[str(name)] = Refusal(int(when_ms), str(reason), str(peer))
    return stored
