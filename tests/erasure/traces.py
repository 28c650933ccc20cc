"""Search the files of a data directory for some bytes, without the engine's readers."""

import re
from contextlib import nullcontext, suppress

import zstandard

_ZSTD_MAGIC = re.compile(re.escape(b"\x28\xb5\x2f\xfd"))


def holds(content, secret):
    """Return whether some bytes have a secret, or any zstd frame in them has it, at any depth."""
    if secret in content:
        return True
    for magic in _ZSTD_MAGIC.finditer(content):
        with suppress(zstandard.ZstdError):
            if holds(zstandard.ZstdDecompressor().decompressobj().decompress(content[magic.start() :]), secret):
                return True
    return False


def files_with(directory, secret):
    files = (path for path in directory.rglob("*") if path.is_file())
    return [str(path.relative_to(directory)) for path in files if holds(path.read_bytes(), secret)]


def no_progress(_label, _total):
    return nullcontext(lambda _: None)
