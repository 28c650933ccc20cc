"""No start and no command takes the folder of a missing disk for lost data. A link stands in for a mount."""

import asyncio
import json
import shutil
import subprocess
from contextlib import contextmanager

import pytest

from highway.cli.console.exits import Exit
from highway.config import Source
from highway.config.last_run import LAST_RUN, read_last_run
from highway.errors import DataDirectoryError
from highway.importing.migration.engines import open_to_read
from highway.storage.disk.filesystem import FileSystem
from highway.storage_access import directory_check
from tests.cli.commands.sites import broker_on, files_in, payloads_in, publish
from tests.harness.http import request
from tests.harness.machine import needs_root

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_verification_pause")]

PARTS = ["journal", "meta", "logs", "logs/other-*"]


@pytest.fixture
def data(tmp_path, monkeypatch):
    for sync in "fsync", "fdatasync", "sync_dir":  # they would take most of the time
        monkeypatch.setattr(FileSystem, sync, lambda *_: None)
    publish(tmp_path / "data", b"1")
    return tmp_path / "data"


@pytest.fixture
def mount_points(monkeypatch):
    """The folders that count as mount points."""
    paths = set()
    monkeypatch.setattr(directory_check.os.path, "ismount", paths.__contains__)
    return paths


def move_to_disk(data, pattern):
    """Replace a folder by a link, and store a second message. Return the link."""
    (part,) = data.glob(pattern)
    part.symlink_to(part.rename(data.with_name("mnt")))
    publish(data, b"2")
    return part


@contextmanager
def unmounted(part):
    folder = part.resolve()
    disk = folder.rename(next(path for path in part.parents if path.name == "data").with_name("disk"))
    folder.mkdir()
    yield
    folder.rmdir()  # fails if anything was written to the mount point
    disk.rename(folder)


@contextmanager
def bind_mounted(source, target):
    if subprocess.run(["mount", "--bind", source, target], capture_output=True, check=False).returncode:
        pytest.skip("this process may not mount")
    try:
        yield
    finally:
        subprocess.run(["umount", target], check=True)


def empty(part):
    shutil.rmtree(part.resolve())
    part.resolve().mkdir()


def refusal_of_start(data):
    with pytest.raises(DataDirectoryError) as refusal:
        publish(data, b"refused")
    return refusal.value


@pytest.mark.parametrize("pattern", PARTS)
def test_a_start_changes_nothing_until_the_disk_is_back(data, pattern):
    part = move_to_disk(data, pattern)
    with unmounted(part):
        before = files_in(data)
        refusal = refusal_of_start(data)
        assert files_in(data) == before
    assert refusal.detail.startswith(f"{part} is empty")
    assert refusal.hint.startswith("mount its disk")
    publish(data, b"3")
    assert payloads_in(data) == [b"1", b"2", b"3"]


def test_a_start_remembers_a_mount_point_also_after_a_reload_without_its_disk(data, mount_points):
    mount_points.add(data / "meta")
    broker = broker_on(data)
    with broker:
        mount_points.clear()
        with unmounted(data / "meta"):
            assert request(data / "admin.sock", "/api/v1/reload", method="POST").status == 200
    with unmounted(data / "meta"):
        assert refusal_of_start(data).detail.startswith(f"{data}/meta is empty")


@needs_root
def test_a_start_waits_for_a_bind_mount_within_one_disk(data):
    logs = data / "logs"
    volume = logs.rename(data.with_name("volume"))
    logs.mkdir()
    with bind_mounted(volume, logs):
        publish(data, b"2")
    assert refusal_of_start(data).detail.startswith(f"{logs} is empty")
    with bind_mounted(volume, logs):
        publish(data, b"3")
        assert payloads_in(data) == [b"1", b"2", b"3"]


def test_a_folder_that_has_moved_back_from_its_disk_is_forgotten(data, mount_points):
    mount_points.add(data / "logs")
    publish(data, b"2")
    assert read_last_run(data).mounts == ["logs"]
    mount_points.clear()
    publish(data, b"3")
    assert read_last_run(data).mounts == []


@pytest.mark.sampled
@pytest.mark.parametrize("pattern", PARTS)
@pytest.mark.parametrize("leads_nowhere", [False, True])
def test_the_advice_for_a_dead_disk_ends_the_refusal(highway, data, pattern, leads_nowhere):
    part = move_to_disk(data, pattern)
    empty(part)
    if leads_nowhere:
        part.resolve().rmdir()
    hint = refusal_of_start(data).hint
    assert ("remove the link" in hint) == leads_nowhere
    if leads_nowhere:
        part.unlink()
    ran = highway(*hint.partition(": highway ")[2].split())
    assert ran.code == Exit.SUCCESS, ran.err
    publish(data, b"3")
    publish(data, b"4")
    assert payloads_in(data) == ([b"3", b"4"] if pattern.startswith("logs") else [b"1", b"2", b"3", b"4"])


@pytest.mark.parametrize("pattern", PARTS)
def test_an_empty_folder_of_the_same_disk_does_not_prevent_a_start(data, pattern):
    empty(*data.glob(pattern))
    publish(data, b"2")
    assert payloads_in(data)[-1] == b"2"


@pytest.mark.parametrize("is_linked", [False, True])
def test_a_mounted_disk_that_has_lost_its_only_log_does_not_prevent_a_start(data, mount_points, is_linked):
    if is_linked:
        move_to_disk(data, "logs")
    mount_points.add((data / "logs").resolve())
    publish(data, b"3")
    empty(data / "logs")
    publish(data, b"4")
    assert payloads_in(data) == [b"4"]


def test_a_link_to_a_folder_in_memory_may_be_empty_after_a_boot(data, monkeypatch):
    monkeypatch.setattr(FileSystem, "kind", lambda _, path: "tmpfs" if path.resolve().name == "mnt" else "")
    empty(move_to_disk(data, "logs"))
    publish(data, b"3")
    assert payloads_in(data) == [b"3"]


def test_a_new_directory_starts_with_links_to_empty_disks(tmp_path):
    data = tmp_path / "new"
    data.mkdir()
    for name in ("journal", "meta", "logs"):
        (tmp_path / name).mkdir()
        (data / name).symlink_to(tmp_path / name)
    with broker_on(data):
        pass
    publish(data, b"1")
    assert read_last_run(data).mounts == ["journal", "meta", "logs"]


def test_a_link_needs_no_record_of_the_last_run(data):
    part = move_to_disk(data, "logs")
    record = json.loads((data / LAST_RUN).read_text())
    del record["mounts"]  # as an earlier release leaves it
    (data / LAST_RUN).write_text(json.dumps(record))
    with unmounted(part):
        assert refusal_of_start(data).detail.startswith(f"{part} is empty")


def test_a_restored_directory_does_not_wait_for_the_disks_of_the_original(highway, data, tmp_path):
    empty(move_to_disk(data, "logs"))
    assert highway("backup", "create", "--copy", "backup", "--data-dir", data).code == Exit.DAMAGED
    highway("backup", "restore", "backup", "restored")
    restored = tmp_path / "restored"
    assert read_last_run(restored).mounts == ["logs"]
    publish(restored, b"3")
    assert payloads_in(restored) == [b"3"]
    assert read_last_run(restored).mounts == []


@pytest.mark.parametrize("pattern", PARTS)
@pytest.mark.parametrize("command", [["erase", "plant/#"], ["compact", "other"]])
def test_a_command_changes_nothing_until_the_disk_is_back(highway, data, pattern, command):
    with unmounted(*data.glob(pattern)):
        before = files_in(data)
        ran = highway("log", *command, "--apply", "--data-dir", data)
        assert files_in(data) == before
    assert (ran.code, "mount its disk" in ran.err) == (Exit.FAILURE, True)
    assert highway("log", *command, "--apply", "--data-dir", data).code == Exit.SUCCESS


def test_a_migration_refuses_a_source_without_its_disk(data):
    async def read():
        async with open_to_read(Source(data_dir=data).load()):
            pass

    with unmounted(move_to_disk(data, "meta")), pytest.raises(DataDirectoryError, match="mount its disk"):
        asyncio.run(read())
