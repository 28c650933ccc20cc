"""A `tls` or `psk` section that was removed from the configuration stays in force until the restart.

The restart may be weeks away, so renewals and revocations in the section's files still apply. But the operator may also
have deleted these files, which must not block reloads. The section then keeps what it has loaded.
"""

import logging
from collections.abc import Callable
from pathlib import Path

from highway.config import Settings
from highway.config.problems import KeyPath
from highway.config.settings import tls_files
from highway.errors import HighwayError

logger = logging.getLogger("highway.server")


def removed_tls(in_force: Settings) -> dict[KeyPath, list[Path]]:
    """Return those `tls_files` that the configuration no longer names, and that therefore nothing has checked."""
    sections = tls_files(in_force.file).items()
    return {key: files for key, files in sections if not all(file in in_force.digests for file in files)}


def reload_or_keep[T](owner: str, load: Callable[[], T], loaded: T) -> T:
    """Return the result of `load` for a removed section, or `loaded` if its files are unusable."""
    try:
        return load()
    except HighwayError as error:
        logger.warning("%s has TLS until the restart, and keeps the files that it has loaded: %s", owner, error)
        return loaded
