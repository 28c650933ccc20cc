"""The commands with files that are missing or unreadable. `tests/storage/worn` tries each kind of file."""

import errno
import json
import os
import shutil

import pytest

from highway.cli.commands import backup as backup_command
from highway.cli.console.exits import Exit
from highway.config.last_run import write_if_changed
from highway.storage.backup import space
from highway.storage.checking import log_check, verification
from highway.storage.disk.filesystem import FileSystem
from tests.cli.data_directory import flip, open_storage, stopped
from tests.storage.wear import Owner
from tests.storage.worn_files import WornFiles, bytes_in

BROKEN_CABLE = iter(bool, True)  # no access works


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.setattr(verification, "_PAUSE_S", 0)
    for sync in "fsync", "fdatasync", "sync_dir":  # they would take most of the time
        monkeypatch.setattr(FileSystem, sync, lambda *_: None)
    return stopped(tmp_path / "highway-data")


@pytest.fixture
def worn():
    with WornFiles() as files:
        yield files


@pytest.fixture
def night(highway, tmp_path):
    """Return a function that runs `backup rotate`, expects an exit code, and returns the new backup."""
    days = iter(range(100))

    def run(keep, code=Exit.SUCCESS):
        ran = highway("backup", "rotate", "all", "--copy", "--json", "--keep", keep)
        assert ran.code == code, ran.err
        if not ran.out:
            return None
        return (tmp_path / json.loads(ran.out)["backup"]).rename(tmp_path / "all" / f"1990{next(days):04}T000000Z")

    return run


@pytest.fixture
def fill_disk(tmp_path, monkeypatch):
    """Return a function that leaves space for half of a backup."""

    def fill(backup):
        capacity = bytes_in(tmp_path / "all") + bytes_in(backup) // 2
        monkeypatch.setattr(space, "_share_space", lambda *_: False)
        monkeypatch.setattr(FileSystem, "free_bytes", lambda *_: capacity - bytes_in(tmp_path / "all"))

    return fill


@pytest.fixture
def backup(highway, tmp_path):
    assert highway("backup", "create", "--copy", "backup").code == 0
    return tmp_path / "backup"


def segment(directory):
    return min(directory.glob("logs/telemetry*/*.log"))


def backups(tmp_path):
    return sorted((tmp_path / "all").iterdir())


# Rotation.


@pytest.mark.slow
def test_only_the_oldest_unreadable_backup_is_spared(night, data, worn, tmp_path):
    old = [night(3) for _ in range(3)]
    for one in old:
        worn.make_unreadable(one / "CHECKPOINT.a")
    flip(segment(data), 200)
    new = night(1, Exit.DAMAGED)
    assert backups(tmp_path) == [old[0], new]


@pytest.mark.slow
def test_an_intact_backup_is_preferred_to_an_unreadable_one(night, data, worn, tmp_path):
    older, intact, newer = (night(3) for _ in range(3))
    for one in older, newer:
        worn.make_unreadable(segment(one))
    flip(segment(data), 200)
    new = night(1, Exit.DAMAGED)
    assert backups(tmp_path) == [intact, new]


@pytest.mark.slow
def test_a_backup_with_a_damaged_segment_is_not_spared_for_its_read_error(night, data, worn, tmp_path):
    damaged, unreadable = night(2), night(2)
    flip(segment(damaged), 200)
    for one in damaged, unreadable:
        worn.make_unreadable(one / "CHECKPOINT.a")
    flip(segment(data), 200)
    new = night(1, Exit.DAMAGED)
    assert backups(tmp_path) == [unreadable, new]


@pytest.mark.slow
@pytest.mark.parametrize("newer_is", ["unreadable", "damaged"])
def test_a_healthy_broker_gets_a_backup_on_a_full_disk(newer_is, night, worn, fill_disk, tmp_path):
    older, newer = night(7), night(7)
    worn.make_unreadable(segment(older))
    worn.make_unreadable(segment(newer)) if newer_is == "unreadable" else flip(segment(newer), 200)
    fill_disk(newer)
    new = night(7)
    assert backups(tmp_path) == [newer, new]


@pytest.mark.slow
def test_read_errors_alone_spare_no_backup(night, data, worn, fill_disk, tmp_path):
    older, newer = night(7), night(7)
    for one in data, older, newer:
        worn.make_unreadable(segment(one))
    fill_disk(newer)
    new = night(7, Exit.DAMAGED)
    assert backups(tmp_path) == [newer, new]


@pytest.mark.slow
def test_a_full_disk_keeps_the_unreadable_backup_of_a_damaged_broker(night, data, worn, fill_disk, tmp_path):
    older = night(7)
    flip(segment(data), 200)
    newer = night(7, Exit.DAMAGED)
    for one in older, newer:
        worn.make_unreadable(segment(one))
    fill_disk(newer)
    night(7, Exit.FAILURE)
    assert backups(tmp_path) == [older, newer]


@pytest.mark.slow
def test_an_undeletable_backup_fails_one_night_and_later_ones_warn(night, highway, worn, tmp_path):
    old = night(1)
    folder = segment(old).parent
    worn.wear_of(folder).cable = BROKEN_CABLE
    night(1, Exit.FAILURE)
    ran = highway("backup", "rotate", "all", "--copy", "--json", "--keep", 1)
    assert (ran.code, f"warning: can't delete the incomplete backup all/{old.name}" in ran.err) == (0, True)
    assert [*old.iterdir(), *folder.parent.iterdir()] == [folder.parent, folder]
    worn.end_wear()
    new = night(1)
    assert backups(tmp_path) == [new]


# Missing segments.


@pytest.mark.slow
def test_a_recorded_hole_is_a_note_that_fails_no_job(highway, night, data, tmp_path, monkeypatch):
    night(1)
    _, missing, following, *_ = sorted(segment(data).parent.glob("*.log"))
    offsets = f"lost offsets {int(missing.stem)}..{int(following.stem) - 1}"
    missing.rename(tmp_path / "copy")
    assert highway("log", "repair", "--apply").code == 0
    read = []
    check_segment = log_check.check_segment
    monkeypatch.setattr(
        log_check, "check_segment", lambda one, *rest: read.append(one.path) or check_segment(one, *rest)
    )

    ran = highway("log", "verify")

    assert (ran.code, len(read)) == (0, len(set(read)))
    assert [line[:5] for line in ran.out.splitlines() if offsets in line] == ["note:"]
    assert "nothing to repair" in highway("log", "repair").out
    new = night(1)
    assert backups(tmp_path) == [new]
    assert highway("backup", "verify", new).code == 0
    (tmp_path / "copy").rename(missing)
    assert offsets not in highway("log", "verify").out


def test_the_plan_of_an_erasure_refuses_without_the_disk_of_the_logs(highway, data):
    shutil.rmtree(data / "logs")
    ran = highway("log", "erase", "highway/#")
    assert (ran.code, "mount its disk" in ran.err) == (Exit.FAILURE, True)


# Restores.


def spoil(worn, backup, what):
    if what == "segment":
        worn.make_unreadable(segment(backup))
    elif what == "folder":
        worn.wear_of(segment(backup).parent).cable = BROKEN_CABLE
    elif what == "changed FORMAT":
        flip(backup / "FORMAT", 3)
    elif what == "missing FORMAT":
        (backup / "FORMAT").unlink()
    else:
        worn.make_unreadable(backup / what)


@pytest.mark.slow
@pytest.mark.parametrize("what", ["segment", "folder", "CHECKPOINT.a", "FORMAT", "changed FORMAT", "missing FORMAT"])
def test_a_bad_file_of_a_backup_is_damage_that_can_be_accepted(what, highway, backup, worn, tmp_path):
    spoil(worn, backup, what)
    assert highway("backup", "verify", backup).code == Exit.DAMAGED
    assert highway("backup", "restore", backup, "refused").code == Exit.DAMAGED
    assert not (tmp_path / "refused" / "FORMAT").exists()
    assert highway("backup", "restore", "--accept-damage", backup, "accepted").code == Exit.DAMAGED
    storage = open_storage(tmp_path / "accepted")
    assert storage.meta.get(b"key") == b"value"
    storage.close()


def test_only_accepted_damage_is_copied_as_zeros(highway, backup, worn, tmp_path):
    worn.make_unreadable(segment(backup))
    name, size = segment(backup).relative_to(backup), segment(backup).stat().st_size
    highway("backup", "restore", backup, "refused")
    highway("backup", "restore", "--accept-damage", backup, "accepted")
    assert [(tmp_path / target / name).read_bytes() for target in ("refused", "accepted")] == [b"", bytes(size)]


def test_a_backup_without_a_readable_manifest_can_be_backed_up_again(highway, backup, worn):
    worn.make_unreadable(backup / "MANIFEST.json")
    assert highway("backup", "verify", backup).code == highway("backup", "restore", backup, "no").code == Exit.DAMAGED
    assert highway("backup", "create", "--copy", "--data-dir", backup, "rescued").code == 0
    assert highway("backup", "restore", "rescued", "restored").code == 0


def fail_with_disk_error(*_):
    raise OSError(errno.EIO, os.strerror(errno.EIO))


def test_a_disk_error_of_the_target_is_no_damage_of_the_backup(highway, backup, tmp_path, monkeypatch):
    monkeypatch.setattr(FileSystem, "fsync", fail_with_disk_error)
    assert highway("backup", "restore", "--accept-damage", backup, "target").code == Exit.FAILURE
    assert not (tmp_path / "target" / "FORMAT").exists()


# The files without messages.


@pytest.mark.slow
@pytest.mark.parametrize(("name", "other"), [("LAST_RUN", "DEVICES"), ("DEVICES", "LAST_RUN")])
@pytest.mark.parametrize("command", ["create", "restore"])
def test_an_unreadable_file_without_messages_is_left_out(name, other, command, highway, data, backup, worn, tmp_path):
    source = data if command == "create" else backup
    for one in name, other:
        (source / one).write_text("{}")
    worn.make_unreadable(source / name)
    ran = highway("backup", command, *([] if command == "create" else [backup]), "target", "--json")
    assert (ran.code, f"{name}, so it is left out" in ran.err) == (0, True)
    assert [(tmp_path / "target" / one).exists() for one in (name, other)] == [False, True]


def test_a_restore_to_a_cluster_leaves_out_an_unreadable_last_run(highway, backup, worn, tmp_path, monkeypatch):
    monkeypatch.setattr(backup_command, "cluster_of", lambda _: "the settings of a node")
    monkeypatch.setattr(backup_command, "move_to_cluster", lambda *_: None)
    (tmp_path / "node.yaml").write_text("data_dir: node")
    (backup / "LAST_RUN").write_text("{}")
    worn.make_unreadable(backup / "LAST_RUN")
    ran = highway("backup", "restore", backup, "-c", "node.yaml")
    assert (ran.code, ran.err.count("LAST_RUN, so it is left out")) == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["LAST_RUN", "DEVICES"])
def test_other_errors_of_these_files_still_fail_a_backup(name, highway, data, worn, monkeypatch):
    (data / name).write_text("{}")
    worn.wear_of(data / name).owner = Owner.OTHER
    assert highway("backup", "create", "closed").code == Exit.FAILURE
    worn.end_wear()
    rename = FileSystem.rename

    def renaming(filesystem, source, target):
        return fail_with_disk_error() if target.name == name else rename(filesystem, source, target)

    monkeypatch.setattr(FileSystem, "rename", renaming)
    assert highway("backup", "create", "unwritten").code == Exit.FAILURE


def test_an_unreadable_record_is_replaced_and_an_equal_one_is_not(worn, tmp_path):
    path = tmp_path / "LAST_RUN"
    write_if_changed(path, b"same")
    inode = path.stat().st_ino
    write_if_changed(path, b"same")
    assert path.stat().st_ino == inode
    worn.make_unreadable(path)
    write_if_changed(path, b"same")
    assert (path.stat().st_ino != inode, path.read_bytes()) == (True, b"same")
