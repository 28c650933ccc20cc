"""After a sync that really failed, the kernel shows data that the disk doesn't have. The next open must not use it."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from highway.errors import DiskFailedError
from highway.storage import Durability, LogSettings
from highway.storage.disk.filesystem import FileSystem
from tests.crash.loop_disk import LoopDisk, loop_disk_missing, run
from tests.storage.harness import StorageHarness

MIB = 1024 * 1024
BLOCK_BYTES = 4096


@pytest.fixture
def memory(tmp_path: Path) -> Iterator[Path]:
    """A small tmpfs for the image of the disk: when it is full, the disk can't write to blocks without memory."""
    reason = loop_disk_missing()
    if reason:
        pytest.skip(reason)
    path = tmp_path / "memory"
    path.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=48m", "none", str(path))
    yield path
    run("umount", "--lazy", str(path))  # after a failure files may still be open


def fail_writes(memory: Path, image: Path, file: Path, first_block: int) -> None:
    """Make the disk fail when it writes to a file, from its block `first_block` on. The file must have one extent."""
    extents = re.findall(r"^ +\d+: +0\.\. *(\d+): +(\d+)\.\.", run("filefrag", "-v", str(file)), re.MULTILINE)
    last, start = map(int, extents[0])
    offset, length = (start + first_block) * BLOCK_BYTES, (last + 1 - first_block) * BLOCK_BYTES
    run("fallocate", "--punch-hole", "--offset", str(offset), "--length", str(length), str(image))
    with (memory / "filler").open("wb", buffering=0) as filler, contextlib.suppress(OSError):
        while True:
            filler.write(bytes(BLOCK_BYTES))


def test_an_open_after_a_failed_sync_shows_what_the_disk_has(memory: Path) -> None:
    with LoopDisk(memory, 40 * MIB) as disk:
        harness = StorageHarness(FileSystem(), directory=disk.mount_point / "data")
        harness.open([LogSettings("a", Durability.SAFE)])
        harness.append("a", b"stored")
        assert harness.reached(Durability.SAFE) == [None]
        (journal,) = [path for path in (harness.directory / "journal").iterdir() if b"stored" in path.read_bytes()]
        fail_writes(memory, disk.image, journal, first_block=2)
        harness.append("a", b"not on the disk")
        assert [type(error) for error in harness.reached(Durability.SAFE)] == [DiskFailedError]
        harness.close()
        (memory / "filler").unlink()
        assert b"not on the disk" in journal.read_bytes(), "the kernel still shows it"
        harness.reopen()
        assert harness.contents("a") == {0: b"stored"}
        harness.append("a", b"works again")
        assert harness.reached(Durability.SAFE) == [None]
        harness.close()
