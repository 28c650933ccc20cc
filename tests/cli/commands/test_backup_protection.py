"""No start and no command changes a backup."""

import asyncio
import shutil

import pytest

from highway.cli.console.exits import Exit
from highway.clock import SystemClock
from highway.config import Source
from highway.errors import DataDirectoryError
from highway.importing.migration.engines import open_to_read
from highway.storage import Storage
from highway.storage.disk.filesystem import DISK, read_only
from tests.cli.commands.sites import files_in, publish
from tests.cli.data_directory import NoTimers, open_storage

pytestmark = pytest.mark.usefixtures("short_verification_pause")


@pytest.fixture
def backup(highway, data, tmp_path):
    assert highway("backup", "create", "--copy", "the backup", "--data-dir", data).code == Exit.SUCCESS
    return tmp_path / "the backup"


@pytest.mark.slow
@pytest.mark.parametrize("lost", [[], ["CHECKPOINT.a"], ["CHECKPOINT.a", "CHECKPOINT.b"]])
def test_a_start_refuses_a_backup_and_changes_nothing(backup, lost):
    for name in lost:
        (backup / name).write_bytes(b"damaged")
    before = files_in(backup)
    with pytest.raises(DataDirectoryError, match="is a backup") as refusal:
        publish(backup, b"new")
    assert f"highway backup restore '{backup}' NEW_DIRECTORY" in refusal.value.hint
    assert files_in(backup) == before


@pytest.mark.slow
@pytest.mark.parametrize("command", [["erase", "highway/#"], ["compact", "telemetry"], ["repair"]])
def test_a_command_shows_its_plan_for_a_backup_but_does_not_apply_it(highway, backup, command):
    before = files_in(backup)
    assert highway("log", *command, "--data-dir", backup).code == Exit.SUCCESS
    ran = highway("log", *command, "--apply", "--data-dir", backup)
    assert (ran.code, "is a backup" in ran.err) == (Exit.FAILURE, True)
    assert files_in(backup) == before
    assert highway("backup", "restore", backup, "restored").code == Exit.SUCCESS
    assert highway("log", *command, "--apply", "--data-dir", "restored").code == Exit.SUCCESS


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [["log", "verify"], ["log", "dump", "telemetry"], ["export", "csv", "telemetry"], ["backup", "create", "second"]],
)
def test_a_command_reads_a_backup_and_changes_nothing(highway, backup, command):
    before = files_in(backup)
    ran = highway(*command, "--data-dir", backup)
    assert ran.code == Exit.SUCCESS, ran.err
    assert files_in(backup) == before


def test_a_migration_reads_a_backup_and_changes_nothing(backup):
    """Rotation would take a LOCK file for the sign of a start, and never delete that backup."""

    async def read():
        async with open_to_read(Source(data_dir=backup).load()) as engine:
            return engine.logs["telemetry"].high_watermark

    before = files_in(backup)
    assert asyncio.run(read()) == 100
    assert files_in(backup) == before


def test_a_backup_on_a_read_only_file_system_is_served(backup):
    storage = Storage.open(
        backup, [], scheduler=NoTimers(), clock=SystemClock(), filesystem=read_only(DISK), threads=False
    )
    assert storage.logs["telemetry"].high_watermark == 100
    storage.close()


def test_a_copy_of_a_backup_opens_once_its_manifest_is_deleted(backup, tmp_path):
    copy = shutil.copytree(backup, tmp_path / "copy")
    with pytest.raises(DataDirectoryError, match=f"delete {copy}/MANIFEST.json"):
        open_storage(copy)
    (copy / "MANIFEST.json").unlink()
    storage = open_storage(copy)
    assert storage.logs["telemetry"].high_watermark == 100
    storage.close()


@pytest.mark.slow
@pytest.mark.parametrize("event", ["lock deleted", "checkpoint torn"])
def test_a_copy_that_has_served_opens_despite_its_manifest(backup, tmp_path, event):
    copy = shutil.copytree(backup, tmp_path / "copy", ignore=shutil.ignore_patterns("MANIFEST.json"))
    open_storage(copy).close()
    shutil.copy(backup / "MANIFEST.json", copy)
    if event == "lock deleted":
        (copy / "LOCK").unlink()
    else:
        (copy / "CHECKPOINT.a").write_bytes(b"torn")
    storage = open_storage(copy)
    assert storage.logs["telemetry"].high_watermark == 100
    storage.close()
