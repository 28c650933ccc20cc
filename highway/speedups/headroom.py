"""Whether a build has enough memory and disk space, without taking them from a broker on the same machine."""

import math
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_MIB = 1024 * 1024


class Room(NamedTuple):
    """What has to be free."""

    memory_mib: int
    disk_mib: int


TO_GO_ON = Room(memory_mib=192, disk_mib=512)  # a build stops at this, which is left for the broker
TO_START = Room(memory_mib=768, disk_mib=768)  # adds what a build takes at its peak

# For versions 1 and 2 of control groups: the mount, the files of the limits and the usage, and the prefix of statistics.
_CONTROLLERS = {
    "memory": ("sys/fs/cgroup/memory", ["memory.limit_in_bytes"], "memory.usage_in_bytes", "total_"),
    "": ("sys/fs/cgroup", ["memory.max", "memory.high"], "memory.current", ""),
}


def shortage(needed: Room, folder: Path) -> str:
    """Return what a build in `folder` lacks, or "" if there is enough."""
    if available_memory() < needed.memory_mib * _MIB:
        return f"less than {needed.memory_mib} MiB of memory was available for the build"
    if shutil.disk_usage(folder).free < needed.disk_mib * _MIB:
        return f"less than {needed.disk_mib} MiB of disk space was free for the build"
    return ""


def available_memory(root: Path = Path("/")) -> float:
    """Return the bytes that this process can take without swapping or reaching a limit; infinity if that is unknown."""
    amounts = [math.inf]
    with suppress(OSError, KeyError):
        amounts.append(_numbers(root / "proc/meminfo")["MemAvailable:"] * 1024)
    with suppress(OSError):
        amounts += _left_in_control_groups(root)
    return min(amounts)


def _left_in_control_groups(root: Path) -> Iterator[int]:
    """Yield the bytes that are left below each limit of this process's control group, and of the groups above it."""
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controller, path = line.split(":", 2)
        if controller not in _CONTROLLERS:
            continue
        mount, limits, usage, prefix = _CONTROLLERS[controller]
        own = Path(path.lstrip("/"))
        for group in (own, *own.parents):
            folder = root / mount / group
            for limit in limits:
                # A container sees only some of the groups, and a group without a limit has the word "max".
                with suppress(OSError, KeyError, ValueError):
                    allowed = int((folder / limit).read_text())
                    statistics = _numbers(folder / "memory.stat")
                    page_cache = statistics[f"{prefix}active_file"] + statistics[f"{prefix}inactive_file"]
                    used = int((folder / usage).read_text()) - page_cache
                    yield allowed - used


def _numbers(path: Path) -> dict[str, int]:
    return {name: int(number) for name, number, *_ in map(str.split, path.read_text().splitlines())}
