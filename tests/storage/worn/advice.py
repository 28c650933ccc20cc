"""An operator who does what an error message says, and nothing else."""

from highway.errors import StorageError
from highway.storage.checking.offline_repair import repair, to_repair
from highway.storage.disk.small_files import delete_file, replace_file
from highway.storage.segment.segment import SEGMENT_SUFFIX
from tests.storage.harness import DIRECTORY, ROOT

from .faults import CABLES, OWNERS
from .invariants import BrokenError, check_refusal, require

OLD_BACKUP = ROOT / "old-backup"

# The words of a hint that lead the operator to the cause of a passing fault.
_CAUSES = {
    **dict.fromkeys((*CABLES, "recovering-sector"), "check the disk"),
    **dict.fromkeys(OWNERS, "chown"),
    "unmounted": "mount",
}


def follow(site, error):
    """Do the first thing in the hint of an error that applies."""
    hint, cause = error.hint, _CAUSES.get(site.damage.fault)
    if cause is not None and cause in hint:
        site.fs.end_wear()
        if "restart" in hint:
            site.stop()
    elif "FORMAT from a backup" in hint and site.has_backup:
        put_back(site)
    elif "an empty FORMAT" in hint:
        replace_file(site.fs, site.damage.path, b"")
    elif "log repair --apply" in hint:
        run_repair(site, write_off="--write-off-unreadable" in hint)
    elif "restart" in hint:
        site.stop()
    elif "the broker tries again" not in hint:
        raise BrokenError(f"advice: nothing to do in: {error}")


def run_repair(site, *, write_off=False):
    site.stop()
    if site.damage.fault == "unmounted":
        site.fs.end_wear()  # the manual says so, because a repair gives up the data of an empty folder
    try:
        result = repair(DIRECTORY, filesystem=site.fs, write_off_unreadable=write_off)
    except StorageError as error:
        require(not write_off, "advice", f"the write-off fails: {error}")
        check_refusal(site.damage, error, "repair")
        site.harness.kill()
        follow(site, error)
        return
    if result.report is not None:
        site.lost_states.append(result.report.lost_state)
    left = [*to_repair(result.after), *(result.after.unreadable if write_off else ())]
    require(not left or site.damage.passes, "advice", f"a repair leaves: {left and left[0]}")


def put_back(site):
    """Replace the bad file by that of the backup, if there is one."""
    damage = site.damage
    source = OLD_BACKUP / damage.path.relative_to(DIRECTORY)
    if site.fs.exists(source):
        delete_file(site.fs, damage.path)
        replace_file(site.fs, damage.path, site.fs.content(source))
        if source.suffix == SEGMENT_SUFFIX:
            damage.returned = site.fs.content(source)
