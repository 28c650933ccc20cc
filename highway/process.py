"""Memory, open files, thread priorities and socket addresses, which differ between Linux and macOS."""

import errno
import os
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

# macOS may report that open files are unlimited, but accepts only a number: the first one here, or the second on old
# versions.
_MACOS_LIMITS = (61_440, 10_240)
_MAX_ADDRESS_BYTES = 103  # of a unix socket on macOS; Linux has room for 107
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # of glibc's malloc.h
_LARGE_BLOCK_BYTES = 2 * 1024 * 1024  # more than the buffers that come and go with each batch
_SPARE_HEAP_BYTES = 8 * 1024 * 1024  # returning less to the system would only make it map the pages again
# When such a thread and the event loop need the same processor, the loop gets three quarters of it. With less for the
# thread, the loop would wait longer when the thread is interrupted while it holds the interpreter lock, and the thread
# would hardly run on a busy machine.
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
    """Return the free pages between blocks of memory to the system. Only glibc keeps them, and has a function for this."""
    with suppress(ImportError, OSError, AttributeError):
        import ctypes  # noqa: PLC0415  some builds of Python lack it

        ctypes.pythonapi.malloc_trim(ctypes.c_size_t(0))  # a new CDLL would leave a reference cycle each time


def share_free_memory() -> None:
    """Let threads that start from now on use one heap, unless `MALLOC_ARENA_MAX` is set.

    glibc gives each thread its own. Each would grow to the size of the cache, because any thread of the pool may fill that.
    """
    if "MALLOC_ARENA_MAX" not in os.environ:
        with suppress(ImportError, OSError, AttributeError):
            import ctypes  # noqa: PLC0415  some builds of Python lack it

            ctypes.pythonapi.mallopt(_M_ARENA_MAX, 1)


def unmap_large_blocks() -> None:
    """Let the memory of a large block go back to the system when it is freed.

    By default, glibc raises its limit for that to the largest block that it has seen. Each table of a growing fleet would
    then leave its earlier sizes in the heap.
    """
    with suppress(ImportError, OSError, AttributeError):
        import ctypes  # noqa: PLC0415  some builds of Python lack it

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
    """Prefer other threads and processes to the calling thread, where the system permits that.

    macOS has a niceness only for whole processes.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # a sandbox may forbid it
            os.nice(_NICENESS)


@contextmanager
def socket_address(path: Path) -> Iterator[str]:
    """Return an address of the unix socket at `path`, for use inside the `with` block.

    If the path is too long for a socket address, the address refers to the directory by a file descriptor on Linux. On
    other systems it is relative, and OSError is raised if that is too long as well.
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
