"""Read the values of the oldest clusters that have a version number in front.

Their keys begin with `COMPARED`. `highway.jetstream.upgrades` reads them.
"""

_VERSION_BYTES = 8


def version_of(value: bytes | None) -> int:
    """Return the version of a value; 0 if there is none."""
    return int.from_bytes(value[:_VERSION_BYTES], "big") if value else 0


def content_of(value: bytes) -> bytes:
    """Return a value without its version."""
    return value[_VERSION_BYTES:]
