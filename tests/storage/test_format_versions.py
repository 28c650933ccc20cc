"""Data directories that earlier format versions wrote can still be read, and used.

`formats/` has one directory of each version, as a killed broker left it. After a change of the format, add another one:

    python -m tests.storage.test_format_versions
"""

import io
import sys
import tarfile
from pathlib import Path

import pytest

from highway.storage import Durability, LogSettings
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.layout import DATA_FORMAT
from highway.storage.log.writer import SETTLING_CHECKPOINTS
from highway.storage.segment.segment import INDEX_SUFFIX
from tests.storage.harness import DIRECTORY, StorageHarness

FORMATS = Path(__file__).parent / "formats"
RECORDS = 60
TOPICS = 3
SMALL_SEGMENTS = {"segment_bytes": 900, "flush_bytes": 200}
LOGS = [
    LogSettings("safe", Durability.SAFE, **SMALL_SEGMENTS),
    LogSettings("plain", Durability.BALANCED, compression="none", **SMALL_SEGMENTS),
    LogSettings("latest", Durability.SAFE, cleanup="compact", retention_ms=None, **SMALL_SEGMENTS),
]


def payload(number):
    return b"%d:" % number + b"x" * (number % 50)


def write_example(harness):
    """Write sealed, compacted and active segments, a snapshot, and records that only the journal has."""
    for number in range(RECORDS):
        for log in LOGS:
            harness.append(log.name, payload(number), topic=b"t/%d" % (number % TOPICS))
        harness.storage.put([(b"k/%d" % (number % 5), b"%d" % number)], Durability.SAFE)
        harness.settle()
        if number in (20, 40):
            for _ in range(SETTLING_CHECKPOINTS):
                assert harness.checkpoint()
            harness.storage.maintainer.begin_round()
            harness.advance(10, step=0.1)
    assert harness.reached(Durability.SAFE) == [None]
    assert all(log.tail.undurable_entry for log in harness.storage.logs.values()), (
        "only the journal has the last records"
    )


def unpacked(version, tmp_path):
    with tarfile.open(FORMATS / f"{version}.tar.xz") as archive:
        archive.extractall(tmp_path)
    return StorageHarness(FileSystem(), directory=tmp_path / DIRECTORY.name)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("version", range(1, DATA_FORMAT + 1))
def test_a_directory_of_each_format_version_is_read_and_used(version, tmp_path):
    harness = unpacked(version, tmp_path)
    sent = [payload(number) for number in range(RECORDS)]
    harness.open(LOGS)
    for added in (b"one", b"two"):
        assert not harness.storage.report.damaged
        stored = {log.name: list(harness.contents(log.name).values()) for log in LOGS}
        assert stored["safe"] == stored["plain"] == sent
        assert stored["latest"][-TOPICS:] == sent[-TOPICS:]
        assert len(stored["latest"]) < len(sent)
        assert dict(harness.storage.meta.items(b"k/")) == {b"k/%d" % (n % 5): b"%d" % n for n in range(55, 60)}
        for log in LOGS:
            harness.append(log.name, added)
        sent.append(added)
        assert harness.reached(Durability.SAFE) == [None]
        harness.close()
        harness.reopen()
    harness.close()


def test_a_segment_with_a_single_header_is_sealed_so_that_its_index_has_a_copy(tmp_path):
    harness = unpacked(1, tmp_path)
    indexes = set(tmp_path.rglob(f"*{INDEX_SUFFIX}"))
    harness.open([LogSettings("safe", Durability.SAFE)])
    *_, active = [segment for segment in harness.log("safe").writer.segments if segment.header.version == 1]
    assert active.path.with_suffix(INDEX_SUFFIX) not in indexes
    harness.store("safe", payload(RECORDS))
    harness.close()
    active.path.write_bytes(b"?" + active.path.read_bytes()[1:])
    harness.reopen()
    assert list(harness.contents("safe").values()) == [payload(number) for number in range(RECORDS + 1)]
    harness.close()


def main() -> None:
    """Write the directory of the current version to `formats/`."""
    harness = StorageHarness()
    harness.open(LOGS)
    write_example(harness)
    with tarfile.open(FORMATS / f"{DATA_FORMAT}.tar.xz", "w:xz") as archive:
        for path, node in sorted(harness.filesystem._names.items()):
            if path.is_relative_to(harness.directory) and path.name not in ("LOCK", "RESERVE"):
                entry = tarfile.TarInfo(str(path.relative_to(harness.directory.parent)))
                entry.type, entry.mode = (tarfile.DIRTYPE, 0o700) if node is None else (tarfile.REGTYPE, 0o600)
                entry.size = 0 if node is None else len(node.cached)
                archive.addfile(entry, None if node is None else io.BytesIO(node.cached))


if __name__ == "__main__":
    sys.exit(main())
