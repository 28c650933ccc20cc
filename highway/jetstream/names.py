"""The names of the logs' streams.

A configured log's name is valid in a stream name. A `per_topic` log from a migration has a topic in its name, which is
percent-encoded: the log `doors/no. 1` has the stream `HW_log-doors%2Fno%2E%201`.
"""

from urllib.parse import quote, unquote

LOG_PREFIX = "HW_log-"
_MAX_NAME_BYTES = 255  # nats-server names a directory after each stream


def stream_of(log: str) -> str:
    """Return the name of a log's stream, without the prefix `HW_`."""
    if "/" in log:
        log = quote(log, safe="").replace(".", "%2E")
    return f"log-{log}"


def log_of(stream: str) -> str:
    """Return the log of a stream whose name begins with `LOG_PREFIX`."""
    return unquote(stream.removeprefix(LOG_PREFIX))


def is_too_long(log: str) -> bool:
    """Return whether the servers would refuse the name of a log's stream, or that of its index."""
    return len(f"HW_index-{stream_of(log)}") > _MAX_NAME_BYTES
