"""The archives in which the sample data of releases is kept."""

import tarfile


def unpack(path, folder):
    with tarfile.open(path) as archive:
        # Python 3.11.2 of Debian 12 has no filters yet; newer versions warn without one.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
