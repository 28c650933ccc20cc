"""The archives in which the sample data of releases is kept."""

import json
import tarfile
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from tests.harness.depth import DEPTH
from tests.jetstream.server import NatsServer
from tests.releases.programs import LAST_RELEASE
from tests.releases.recorded import COMMITS, RELEASES


def name_of(archive):
    return f"{archive.relative_to(RELEASES).parts[0]}-{archive.name.partition('.')[0]}"


@cache
def _format_of(release: str) -> int:
    with tarfile.open(RELEASES / release / "embedded.tar.xz") as archive:
        member = next(member for member in archive if member.name == "data/FORMAT")
        return json.load(archive.extractfile(member))["format"]


def is_thorough(archive: Path) -> bool:
    """Return whether a sample also gets the expensive scenarios that follow its opening, such as a second start.

    Below depth 1, only the samples of the last release do, and the oldest one of each kind in each data format.
    """
    release, *kind = archive.relative_to(RELEASES).parts
    if DEPTH >= 1 or release == LAST_RELEASE:
        return True
    peers = (one for one in COMMITS if RELEASES.joinpath(one, *kind).exists())
    return release == next(one for one in peers if _format_of(one) == _format_of(release))


def unpack(path, folder):
    with tarfile.open(path) as archive:
        archive.extractall(folder)


@contextmanager
def opened(archive, folder):
    """Unpack a data directory into `folder`. Yield a NATS server with the streams, or None if the archive has none."""
    unpack(archive, folder)
    if not archive.name.startswith("jetstream"):
        yield None
        return
    nats = NatsServer(streams=folder / "jetstream")
    try:
        yield nats
    finally:
        nats.end()
