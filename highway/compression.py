"""zstd for any thread.

A context is expensive to create, and two threads that use one at the same time crash the process. So each thread has
its own ones.
"""

import threading

import zstandard


class _Contexts(threading.local):
    def __init__(self) -> None:
        self.compressors: dict[int, zstandard.ZstdCompressor] = {}  # by level
        self.decompressor = zstandard.ZstdDecompressor()


_contexts = _Contexts()


def compress(data: bytes, level: int = 1) -> bytes:
    """Return one zstd frame, whose header has the size of `data`."""
    return compressor(level).compress(data)


def compressor(level: int = 1) -> zstandard.ZstdCompressor:
    """Return a compressor of this thread. Don't keep it, or pass it to another thread."""
    compressors = _contexts.compressors
    if level not in compressors:
        compressors[level] = zstandard.ZstdCompressor(level=level, write_content_size=True)
    return compressors[level]


def decompressor() -> zstandard.ZstdDecompressor:
    """Return the decompressor of this thread. Don't keep it, or pass it to another thread."""
    return _contexts.decompressor
