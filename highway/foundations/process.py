"""Memory, open files, thread priorities and socket addresses, which differ between Linux and macOS."""

import ctypes
import errno
import os
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

# Open file limits to try on macOS, which may report an unlimited hard limit but accepts only a finite soft limit. Old
# versions need the lower value.
_MACOS_LIMITS = (61_440, 10_240)
_MAX_ADDRESS_BYTES = 103  # the longest Unix socket path on macOS; Linux allows 107 bytes
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # `mallopt` parameters, from glibc's malloc.h
# The allocation size from which malloc uses mmap. The short-lived buffers of a batch are smaller, and stay on the heap.
_LARGE_BLOCK_BYTES = 2 * 1024 * 1024
# How much free heap malloc keeps. Smaller amounts aren't worth returning to the OS, because they would soon be mapped
# again.
_SPARE_HEAP_BYTES = 8 * 1024 * 1024
# The niceness of background threads. When such a thread shares a CPU with the event loop, the event loop gets three
# quarters of the time. A higher value would starve the thread on a busy machine, and would stall the event loop for
# longer whenever the thread is preempted while holding the GIL.
_NICENESS = 5


def resident_bytes() -> int:
    """Return the memory that the process has in use; on macOS, the most that it has used so far."""
    try:
        return int(Path("/proc/self/statm").read_text("ascii").split()[1]) * resource.getpagesize()
    except FileNotFoundError:
        return peak_resident_bytes()


def peak_resident_bytes() -> int:
    """Return the most memory that the process has used so far."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def release_free_memory() -> None:
    """Return unused heap pages to the operating system. Does nothing unless the C library is glibc."""
    with suppress(AttributeError):  # other C libraries lack the function
        # Use `pythonapi`, because creating a CDLL would leave a reference cycle at each call.
        ctypes.pythonapi.malloc_trim(ctypes.c_size_t(0))


def share_free_memory() -> None:
    """Make all future threads share one malloc arena, unless `MALLOC_ARENA_MAX` is set.

    By default, glibc gives each thread its own arena. Any pool thread may fill the storage cache, so every arena would
    grow to the size of that cache.
    """
    if "MALLOC_ARENA_MAX" not in os.environ:
        with suppress(AttributeError):  # other C libraries lack the function
            ctypes.pythonapi.mallopt(_M_ARENA_MAX, 1)


def unmap_large_blocks() -> None:
    """Pin glibc's mmap threshold, so that freeing a large allocation returns its memory to the operating system.

    By default, glibc raises the threshold whenever a larger block is freed. As a fleet grows, each resized hash table
    would then leave its old allocations in the heap.
    """
    with suppress(AttributeError):  # other C libraries lack the function
        ctypes.pythonapi.mallopt(_M_MMAP_THRESHOLD, _LARGE_BLOCK_BYTES)
        ctypes.pythonapi.mallopt(_M_TRIM_THRESHOLD, _SPARE_HEAP_BYTES)


def open_file_limit() -> int:
    """Return how many files and connections the process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def raise_open_file_limit() -> None:
    """Raise the limit of open files as far as the system permits."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard, *(limit for limit in _MACOS_LIMITS if limit > soft)):
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return


def lower_thread_priority() -> None:
    """Lower the calling thread's scheduling priority, if the system permits it.

    Does nothing on macOS, where niceness applies only to whole processes.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # a sandbox may forbid changing the priority
            os.nice(_NICENESS)


@contextmanager
def socket_address(path: Path) -> Iterator[str]:
    """Return an address of the unix socket at `path`, for use inside the `with` block.

    If the path is too long for a socket address, the address on Linux refers to the directory through /proc/self/fd.
    Other systems get a relative path, or OSError if the relative path is also too long.
    """
    if len(os.fsencode(path)) <= _MAX_ADDRESS_BYTES:
        yield str(path)
        return
    if not hasattr(os, "O_PATH"):
        address = os.path.relpath(path)
        if len(os.fsencode(address)) > _MAX_ADDRESS_BYTES:
            raise OSError(
                errno.ENAMETOOLONG, "the path is too long for a socket; use a shorter data directory", address
            )
        yield address
        return
    folder = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{folder}/{path.name}"
    finally:
        os.close(folder)
