"""The archives in which the sample data of releases is kept."""

import tarfile
from contextlib import contextmanager

from tests.jetstream.server import NatsServer
from tests.releases.recorded import RELEASES


def name_of(archive):
    return f"{archive.relative_to(RELEASES).parts[0]}-{archive.name.partition('.')[0]}"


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
