"""A file of the backup has gone bad, and the data directory is gone. The operator verifies the backup, and restores it."""

from contextlib import suppress

from highway.errors import CorruptionError, StorageError
from highway.storage.backup.backup import create_backup
from highway.storage.backup.restore import restore_backup, verify_backup
from tests.storage.harness import DIRECTORY, ROOT

from .advice import OLD_BACKUP
from .faults import OWNERS, spoil
from .invariants import BrokenError, require

_RESCUED = ROOT / "rescued-backup"


def restore_worn(site, kind, fault, name):
    """Restore a backup whose file `name` has a fault. Return a text that is a fault if anything is lost."""
    site.fs.remove_tree(DIRECTORY)
    site.has_backup = False
    spoil(site, kind, fault, OLD_BACKUP / name)
    site.damage.path = DIRECTORY / name
    is_reported = _finds_damage(site)
    try:
        restored = restore_backup(OLD_BACKUP, DIRECTORY, filesystem=site.fs)
    except (StorageError, OSError) as error:
        _check_refusal(site, error)
    else:
        return None if restored.findings else "a restore that lacks data reports no damage"
    require(is_reported or site.damage.passes, "told", "the verification passes a backup that can't be restored")
    site.fs.remove_tree(DIRECTORY)
    return _restore_again(site)


def _finds_damage(site):
    try:
        return bool(verify_backup(OLD_BACKUP, filesystem=site.fs).damaged)
    except (StorageError, OSError) as error:
        _check_refusal(site, error)
        return True


def _check_refusal(site, error):
    """Check that a command ends with the exit code for damage, and leaves nothing that a broker starts with."""
    damage = site.damage
    is_no_backup = isinstance(error, FileNotFoundError) and damage.kind.name == "MANIFEST"
    may_fail = isinstance(error, CorruptionError) or damage.fault in OWNERS or is_no_backup
    require(may_fail, "told", f"the bad file isn't reported as damage: {error}")
    require(str(OLD_BACKUP) in str(error), "advice", f"the refusal doesn't name the file: {error}")
    if site.fs.files(DIRECTORY):
        with suppress(StorageError):
            site.harness.open()
            raise BrokenError("told: a broker starts with an incomplete restore")
        site.harness.kill()


def _restore_again(site):
    if site.damage.passes:
        site.fs.end_wear()
        restore_backup(OLD_BACKUP, DIRECTORY, filesystem=site.fs)
    elif site.damage.kind.name == "MANIFEST":  # as "A failing card" in the manual says
        create_backup(OLD_BACKUP, _RESCUED, filesystem=site.fs)
        restore_backup(_RESCUED, DIRECTORY, filesystem=site.fs)
    elif not restore_backup(OLD_BACKUP, DIRECTORY, accept_damage=True, filesystem=site.fs).findings:
        return "--accept-damage reports no damage"
    return None
