"""Run `highway` without the `os` functions and /proc files that macOS lacks, and with its limit of open files."""

import os
import resource
import sys

MISSING = ("fdatasync", "posix_fallocate", "posix_fadvise", "POSIX_FADV_DONTNEED", "O_DIRECT", "O_PATH")


def hide_proc(event: str, arguments: tuple[object, ...]) -> None:
    """Audit hook: refuse to open files below /proc."""
    if event == "open" and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(arguments[0])


def set_limit(kind: int, limits: tuple[int, int]) -> None:
    """Refuse more than 10,240 files, as macOS does although it reports no limit."""
    if kind == resource.RLIMIT_NOFILE and limits[0] > 10_240:
        raise ValueError("current limit exceeds maximum limit")
    _setrlimit(kind, (limits[0], _hard))


if __name__ == "__main__":
    for name in MISSING:
        delattr(os, name)
    sys.addaudithook(hide_proc)
    _, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    _setrlimit = resource.setrlimit
    _setrlimit(resource.RLIMIT_NOFILE, (256, _hard))
    resource.getrlimit = lambda kind: (256, sys.maxsize)
    resource.setrlimit = set_limit

    from highway.cli.main import main

    main()
