"""A bad sector has the same effects on the simulated disk as on a real ext4.

A truncation inside of a bad block is left out. Some kernels ignore its error, and others make the file system read-only,
as the simulated disk does.
"""

import errno

import pytest

from highway.storage import DISK, replace_file
from highway.storage.disk.filesystem import opened, read_salvaged
from highway.storage.disk.small_files import read_file
from highway.storage.settings import MIB
from tests.crash.worn_image import WornLoopDisk
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import run_at
from tests.harness.machine import needs_root
from tests.storage.simulated_filesystem import SimulatedFileSystem
from tests.storage.wear import BLOCK_BYTES

BAD = 30 * BLOCK_BYTES
SIZE = BAD + 20 * BLOCK_BYTES + 100


def unreadable_blocks(filesystem, path):
    found = []
    filesystem.drop_cache(path)
    with opened(filesystem, path) as fd:
        read_salvaged(filesystem, fd, filesystem.size(fd), 0, found, limit=SIZE)
    return [start for start, _ in found]


def write(length, position):
    def step(filesystem, path):
        with opened(filesystem, path, write=True) as fd:
            filesystem.pwrite(fd, b"n" * length, position)
            filesystem.fdatasync(fd)

    return step


def truncate(length):
    def step(filesystem, path):
        with opened(filesystem, path, write=True) as fd:
            filesystem.truncate(fd, length)
            filesystem.fsync(fd)

    return step


def rename_and_link_back(filesystem, path):
    filesystem.rename(path, path.with_suffix(".moved"))
    filesystem.link(path.with_suffix(".moved"), path)


# name: (position of the bad sector, step, its error, whether the block is still bad afterwards)
STEPS = {
    "read": (BAD, read_file, errno.EIO, True),
    "direct read": (BAD, lambda filesystem, path: filesystem.read_direct(path, 10, BAD), errno.EIO, True),
    "write to a part": (BAD, write(100, BAD), errno.EIO, True),
    "append": (SIZE - 1, write(100, SIZE), errno.EIO, True),
    "write up to the end of the file": (SIZE - 1, write(100, SIZE - 100), errno.EIO, True),
    "write to the whole block": (BAD, write(BLOCK_BYTES, BAD), None, False),
    "write to the next block": (BAD, write(100, BAD + BLOCK_BYTES), None, True),
    "truncate before it": (BAD, truncate(BAD), None, False),
    "rename and link": (BAD, rename_and_link_back, None, True),
    "replace": (BAD, lambda filesystem, path: replace_file(filesystem, path, b"n" * SIZE), None, False),
}


def outcomes(filesystem, directory, make_unreadable):
    found = {}
    for name, (position, step, _, _) in STEPS.items():
        path, failure = directory / name, None
        replace_file(filesystem, path, b"o" * SIZE)
        make_unreadable(path, position)
        try:
            step(filesystem, path)
        except OSError as error:
            failure = error.errno
        found[name] = failure, unreadable_blocks(filesystem, path)
    return found


EXPECTED = {
    name: (failure, [position - position % BLOCK_BYTES] if stays else [])
    for name, (position, _, failure, stays) in STEPS.items()
}


def test_a_bad_sector_of_the_simulated_disk():
    fs = SimulatedFileSystem()
    assert outcomes(fs, fs.root, lambda path, position: fs.make_unreadable(path, position, position + 1)) == EXPECTED


@needs_root
@pytest.mark.slow
def test_a_bad_sector_of_ext4(tmp_path):
    with WornLoopDisk(tmp_path, 64 * MIB) as disk:
        assert outcomes(DISK, disk.mount_point, disk.make_unreadable) == EXPECTED


@needs_root
@pytest.mark.slow
def test_read_ahead_does_not_spread_a_bad_sector(tmp_path):
    """Since Linux 6.16, ext4 reads a large file in folios of up to 2 MiB, which fail as a whole."""
    bad, found = 12 * MIB, []
    with WornLoopDisk(tmp_path, 64 * MIB) as disk:
        path = disk.mount_point / "large"
        replace_file(DISK, path, b"o" * 16 * MIB)
        disk.make_unreadable(path, bad)
        with opened(DISK, path) as fd:
            for position in range(0, 16 * MIB, MIB):
                read_salvaged(DISK, fd, MIB, position, found, limit=MIB)
    assert found == [(bad, bad + BLOCK_BYTES)]


@needs_root
@pytest.mark.slow
def test_a_broker_with_unreadable_last_run_and_devices_is_backed_up_and_replaces_them(tmp_path):
    with WornLoopDisk(tmp_path, 64 * MIB) as disk:
        topics = [{"topic": "meter/+", "log": "meter", "silent_after": "1h"}]
        with BrokerProcess(disk.mount_point, topics=topics) as broker:
            with broker.client("meter") as meter:
                meter.publish("meter/1", b"1")
            broker.stop()
            paths = [broker.data / name for name in ("LAST_RUN", "DEVICES")]
            for path in paths:
                disk.make_unreadable(path, 0)
            made = run_at(broker, "backup", "create", tmp_path / "backup")
            assert (made.code, made.err.count("so it is left out")) == (0, 2)
            broker.start()
            wait_until(lambda: b"meter/1" in run_at(broker, "devices").out)
            broker.stop()
            assert all(b"meter" in path.read_bytes() for path in paths)
