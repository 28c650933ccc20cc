"""The data directory protects itself: against a second broker, an older release, and a wrong diagnosis."""

import errno
import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from highway import __version__
from highway.errors import DataDirectoryError, DirectoryInUseError, TargetNotEmptyError
from highway.storage.backup.backup import create_backup
from highway.storage.backup.restore import restore_backup, verify_backup
from highway.storage.checking.offline_repair import repair
from highway.storage.checking.verification import verify
from highway.storage.disk import layout
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.layout import DATA_FORMAT
from tests.storage.harness import DIRECTORY, ROOT, StorageHarness

# The format that each release writes, and the highest that it opens.
FORMAT_OF_RELEASE = {
    "0.1.0": 2,
    "0.2.0": 2,
    "0.3.0": 3,
    "0.4.0": 4,
    "0.5.0": 5,
    "0.6.0": 6,
    "0.7.0": 7,
    "0.8.0": 8,
    "0.9.0": 8,
    "0.10.0": 8,
    "0.11.0": 8,
    "0.12.0": 8,
    "0.13.0": 8,
    "0.14.0": 8,
    "0.15.0": 8,
    "0.16.0": 8,
    "0.17.0": 8,
    "0.18.0": 8,
    "0.19.0": 8,
}


def on_disk(directory: Path) -> StorageHarness:
    harness = StorageHarness(FileSystem(), directory=directory)
    harness.open(["a"])
    return harness


def with_a_message() -> StorageHarness:
    harness = StorageHarness()
    harness.open(["a"])
    harness.store("a", b"21.5")
    return harness


def format_of(harness: StorageHarness) -> dict[str, object]:
    return json.loads(harness.filesystem.content(DIRECTORY / "FORMAT"))


# The lock.


def test_deleting_the_lock_file_admits_no_second_writer(tmp_path: Path) -> None:
    first = on_disk(tmp_path)
    (tmp_path / "LOCK").unlink()
    for second_writer in (on_disk, repair):
        with pytest.raises(DirectoryInUseError):
            second_writer(tmp_path)
    assert not (tmp_path / "LOCK").exists()
    first.close()
    on_disk(tmp_path).close()


def test_the_lock_of_the_file_alone_excludes_a_second_writer(tmp_path: Path) -> None:
    other_machine = FileSystem().lock(tmp_path / "LOCK")
    with pytest.raises(DirectoryInUseError):
        on_disk(tmp_path)
    os.close(other_machine)
    harness = on_disk(tmp_path)
    with pytest.raises(BlockingIOError):
        FileSystem().lock(tmp_path / "LOCK")
    harness.close()


# FORMAT.


def test_this_release_writes_its_own_format_and_no_earlier_one_has_a_higher() -> None:
    own = FORMAT_OF_RELEASE[__version__]
    assert format_of(with_a_message())["min_reader"] == own == max(FORMAT_OF_RELEASE.values())


def left_by_the_last_release(monkeypatch: pytest.MonkeyPatch) -> StorageHarness:
    with monkeypatch.context() as patch:
        patch.setattr(layout, "DATA_FORMAT", DATA_FORMAT - 1)
        harness = with_a_message()
        harness.close()
    return harness


@pytest.mark.parametrize("is_full", [False, True])
def test_an_upgrade_raises_the_format_and_keeps_the_uuid(monkeypatch: pytest.MonkeyPatch, *, is_full: bool) -> None:
    harness = left_by_the_last_release(monkeypatch)
    before = format_of(harness)
    if is_full:
        harness.filesystem.unlink(DIRECTORY / "RESERVE")
        harness.fill_disk()
    harness.reopen()
    assert harness.contents("a") == {0: b"21.5"}
    harness.power_cut()
    assert (format_of(harness)["min_reader"], format_of(harness)["uuid"]) == (DATA_FORMAT, before["uuid"])


def test_reading_an_older_directory_leaves_the_way_back_open(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = left_by_the_last_release(monkeypatch)
    filesystem, before = harness.filesystem, harness.filesystem.content(DIRECTORY / "FORMAT")
    verify(DIRECTORY, filesystem=filesystem)
    create_backup(DIRECTORY, ROOT / "backup", filesystem=filesystem)
    restore_backup(ROOT / "backup", ROOT / "restored", filesystem=filesystem)
    assert {filesystem.content(folder / "FORMAT") for folder in (DIRECTORY, ROOT / "restored")} == {before}


def test_a_damaged_format_file_keeps_its_uuid() -> None:
    harness = with_a_message()
    harness.close()
    before = format_of(harness)
    harness.filesystem.overwrite(DIRECTORY / "FORMAT", b"?" + harness.filesystem.content(DIRECTORY / "FORMAT")[1:])
    harness.reopen()
    assert format_of(harness) == before


# New disks.


@pytest.mark.parametrize("name", ["lost+found", ".snapshots", ".zfs", "aquota.user", ".fseventsd"])
def test_a_new_disk_takes_a_backup_and_a_restore(name: str) -> None:
    running = with_a_message()
    filesystem = running.filesystem
    backup, restored = ROOT / "backup", ROOT / "restored"
    for disk in (backup, restored):
        filesystem.mkdir(disk)
        filesystem.mkdir(disk / name)
    create_backup(DIRECTORY, backup, filesystem=filesystem)
    assert verify_backup(backup, filesystem=filesystem).findings == []
    restore_backup(backup, restored, filesystem=filesystem)
    harness = StorageHarness(filesystem, directory=restored)
    harness.open(["a"])
    assert harness.contents("a") == {0: b"21.5"}
    with pytest.raises(TargetNotEmptyError):
        restore_backup(backup, restored, filesystem=filesystem)


def test_a_restore_refuses_the_emptied_directory_of_a_running_broker() -> None:
    running = with_a_message()
    filesystem = running.filesystem
    create_backup(DIRECTORY, ROOT / "backup", filesystem=filesystem)
    filesystem.mkdir(ROOT / "emptied")
    filesystem.lock_directory(ROOT / "emptied")
    with pytest.raises(DirectoryInUseError):
        restore_backup(ROOT / "backup", ROOT / "emptied", filesystem=filesystem)


# Causes.


def refusal_of(directory: Path) -> str:
    with pytest.raises(DataDirectoryError) as raised:
        on_disk(directory)
    return str(raised.value)


def test_a_wrong_path_is_not_blamed_on_the_owner(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("unmounted/data")
    causes = {
        "var/lib/highway": f"{tmp_path}/var doesn't exist",
        "file": f"{tmp_path}/file isn't a directory",
        "file/data": f"{tmp_path}/file isn't a directory",
        "link": f"{tmp_path}/unmounted doesn't exist",
    }
    for path, cause in causes.items():
        said = refusal_of(tmp_path / path)
        assert cause in said
        assert "owner" not in said


def fail_creating(monkeypatch: pytest.MonkeyPatch, name: str, number: int, *, inodes: int) -> None:
    """Let the system refuse to create files and directories whose name begins with `name`."""
    state = SimpleNamespace(f_files=100, f_favail=inodes, f_bavail=1 << 20, f_blocks=1 << 20, f_frsize=4096)

    def refuse(path: Path) -> None:
        if Path(path).name.startswith(name):
            raise OSError(number, os.strerror(number), str(path))

    real_open, real_mkdir = os.open, os.mkdir
    monkeypatch.setattr(os, "statvfs", lambda _: state)
    monkeypatch.setattr(os, "mkdir", lambda path, mode: refuse(path) or real_mkdir(path, mode))
    monkeypatch.setattr(
        os, "open", lambda path, flags, *mode: (flags & os.O_CREAT and refuse(path)) or real_open(path, flags, *mode)
    )


@pytest.mark.parametrize("name", ["data", "LOCK", "FORMAT"])
@pytest.mark.parametrize(
    ("number", "inodes", "cause"),
    [
        (errno.EROFS, 9, "writable"),
        (errno.ENOSPC, 0, "inodes"),
        (errno.ENOSPC, 9, "space"),
        (errno.EACCES, 9, "owner"),
    ],
)
def test_a_refused_start_names_only_its_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, number: int, inodes: int, cause: str
) -> None:
    with monkeypatch.context() as patch:
        fail_creating(patch, name, number, inodes=inodes)
        said = refusal_of(tmp_path / "data").replace(str(tmp_path), "")
    assert [word for word in ("writable", "inodes", "space", "owner") if word in said] == [cause]


def test_a_disk_without_inodes_asks_for_no_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with monkeypatch.context() as patch:
        fail_creating(patch, "RESERVE", errno.ENOSPC, inodes=0)
        harness = on_disk(tmp_path)
    assert "No inodes left" in str(harness.storage.fault)
    assert "MiB" not in caplog.text
    harness.advance(2)
    assert harness.storage.fault is None
    harness.close()
