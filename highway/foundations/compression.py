"""Thread-safe zstd compression.

A zstd context is expensive to create, and using it from two threads at once crashes the process. Each thread therefore
caches its own contexts.
"""

import threading

import zstandard


class _Contexts(threading.local):
    def __init__(self) -> None:
        self.compressors: dict[int, zstandard.ZstdCompressor] = {}  # compression level -> compressor
        self.decompressor = zstandard.ZstdDecompressor()


_contexts = _Contexts()


def compress(data: bytes, level: int = 1) -> bytes:
    """Compress `data` into one zstd frame, whose header records the uncompressed size."""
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
