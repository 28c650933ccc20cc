"""Run the combinations of a kind of file, a fault, a moment and an action.

python -m tests.storage.worn.matrix SEED [WORD ...]

Only the combinations that have all the words are run. A word may list alternatives: `missing,cut`.
"""

import copy
import itertools
import logging
import random
import sys
import traceback
from contextlib import contextmanager
from functools import cache, lru_cache
from logging.handlers import BufferingHandler
from typing import NamedTuple
from unittest.mock import patch

from highway.storage.backup.backup import create_backup
from highway.storage.backup.restore import restore_backup
from highway.storage.checking import directory_view, verification
from highway.storage.disk.layout import read_uuid
from highway.storage.recovery.failed_syncs import create_poison
from highway.storage.recovery.quarantine import Quarantine
from highway.storage.recovery.used_offsets import Floors, write_floors
from tests.storage.harness import DIRECTORY, ROOT
from tests.storage.simulated_filesystem import SimulatedFileSystem

from .actions import ACTIONS, SCRUBBING
from .advice import OLD_BACKUP
from .faults import LASTING, PASSING, is_possible, spoil
from .invariants import BrokenError, check_contents, require
from .kinds import KINDS, LAYOUT
from .ledger import Ledger
from .nights import NIGHTS
from .restores import restore_worn
from .site import SETTINGS, Site

MOMENTS = ("running", "stopped", "killed", "restored")
IN_BACKUP = "in-backup"  # stands in the place of a moment: the bad file is in a backup of the killed broker
_BACKUP_ACTIONS = {"restore": restore_worn, **NIGHTS}
# The storage's README states each limit. A row has words that exclude a combination together.
EXCLUDED = (
    ("young-segment", "running", "verify"),  # a verification reads these records from the journal
    # Rotation can't free the space of a folder that it can't list.
    ("rotate-full", "log-directory,logs-directory,journal-directory", "closed,loose-cable,broken-cable,one-error"),
)
_SHOWN = 10  # failures in the report of one seed


class Combination(NamedTuple):
    kind: str
    fault: str
    moment: str
    action: str

    @property
    def exists(self):
        kind = KINDS[self.kind]
        if not is_possible(kind, self.fault, self.moment):
            return False
        if self.moment == IN_BACKUP:
            return self.action in _BACKUP_ACTIONS and self.fault != "unmounted"
        if self.kind == "MANIFEST" or self.action not in ACTIONS:
            return False
        if self.moment == "restored":  # once it runs, a restored broker is like any other
            is_unmounted_erasure = (self.fault, self.action) == ("unmounted", "erasure")
            return self.action in ("start", "power-cut", "backup", "repair") or is_unmounted_erasure
        can_stop_log = "segment" in self.kind or self.kind in ("index", "log-directory", "logs-directory")
        return can_stop_log or self.action != "stopped-reload"

    def has(self, words):
        return all(set(word.split(",")) & set(self) for word in words)

    def __str__(self):
        return " ".join(self)


def combinations(words=()):
    """Return the possible combinations that have all `words`, without the excluded ones."""
    return [one for one in _all_combinations() if one.has(words)]


@cache
def _all_combinations():
    rows = itertools.product(KINDS, LASTING + PASSING, (*MOMENTS, IN_BACKUP), ACTIONS | _BACKUP_ACTIONS)
    return [one for one in itertools.starmap(Combination, rows) if one.exists and not any(map(one.has, EXCLUDED))]


@lru_cache(2)
def _history(seed):
    """Return a stopped site after three runs, one of which was killed. It has a backup."""
    filesystem = SimulatedFileSystem(ROOT)
    filesystem.capacity = 4 << 20  # a command sizes its journal and RESERVE by the disk
    site = Site(filesystem, None, Ledger(), random.Random(seed))
    for clean in (True, False, True):
        site.publish(site.rng.randint(2, 4))
        site.stop(clean=clean)
    write_floors(site.fs, LAYOUT, Floors(0, 1000))
    Quarantine(site.fs, LAYOUT.quarantine).keep(LAYOUT.format, 0, b"bytes of an earlier repair")
    return site


def _continued(earlier, seed, settings):
    clock = copy.copy(earlier.harness.clock)
    return Site(earlier.fs.kill(), clock, earlier.ledger.copy(), random.Random(seed), settings)


def _running(seed, settings=SETTINGS):
    """Return a site that has records in sealed segments, in the active one, and only in the journal."""
    site = _continued(_history(seed), seed, settings)
    site.publish(site.rng.randint(1, 3))
    site.harness.log("a").drain()
    site.harness.checkpoint()
    site.publish(site.rng.randint(1, 4))
    return site


@lru_cache(len(MOMENTS))
def _at_rest(seed, moment):
    site = _running(seed)
    site.stop(clean=moment == "stopped")
    create_backup(DIRECTORY, OLD_BACKUP, link=False, filesystem=site.fs)
    if moment == "restored":
        site.fs.remove_tree(DIRECTORY)
        restore_backup(OLD_BACKUP, DIRECTORY, filesystem=site.fs)
    return site


def site_before(seed, one):
    """Return the site of a combination, just before its fault."""
    settings = SCRUBBING if one.action == "scrub" else SETTINGS
    if one.moment == "running":
        site = _running(seed, settings)
        if one.action == "restore" or one.kind == "FORMAT":
            create_backup(DIRECTORY, OLD_BACKUP, link=False, filesystem=site.fs)
    else:
        site = _continued(_at_rest(seed, "killed" if one.moment == IN_BACKUP else one.moment), seed, settings)
    if one.kind == "POISON" and one.moment == "killed":
        create_poison(site.fs, LAYOUT.poison, "a sync has failed")
    site.rng = random.Random(f"{seed} {one}")
    site.has_backup = site.rng.random() < 0.5
    site.uuid = read_uuid(site.fs, LAYOUT)
    return site


def _finish(site, errors):
    """End a passing fault, let the broker work and restart, and check everything. Return whether anything is lost."""
    damage, is_lost = site.damage, False
    if damage.passes:
        site.fs.end_wear()
    site.start()
    if not damage.passes and site.harness.log("a").fault is None:
        is_lost = check_contents(site, is_exact=False)
    site.publish(2)
    site.revive_logs()
    site.stop()
    site.start()
    site.revive_logs()
    if read_uuid(site.fs, LAYOUT) != site.uuid:
        require(damage.kind.name == "FORMAT" and not damage.passes, "passing", "the directory has another uuid")
        is_told = any("client ids" in record.getMessage() for record in errors)
        require(is_told, "told", "the directory has another uuid, and no error says so")
    return check_contents(site, is_exact=damage.passes) or is_lost


@contextmanager
def _logged_errors():
    """Collect the errors that the product logs, and show nothing."""
    logger, handler = logging.getLogger("highway"), BufferingHandler(sys.maxsize)
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with patch.object(logger, "handlers", [handler]), patch.object(logger, "propagate", False):
            yield handler.buffer
    finally:
        logger.setLevel(level)


def _paths_for(site, one):
    """Return the paths of the data directory that can go bad, or whose copies in the backup can."""
    paths = KINDS[one.kind].find(site)
    if one.moment != IN_BACKUP:
        return paths
    return [path for path in paths if site.fs.exists(OLD_BACKUP / path.relative_to(DIRECTORY))]


def _act(site, one, path):
    """Spoil a path, and run the action. Return a text that is a fault if anything is lost."""
    kind = KINDS[one.kind]
    if one.moment == IN_BACKUP:
        return _BACKUP_ACTIONS[one.action](site, kind, one.fault, path.relative_to(DIRECTORY))
    spoil(site, kind, one.fault, path)
    return ACTIONS[one.action](site)


def run(seed, one):
    """Run one combination. Return what is broken, "" if all invariants hold, or None if there is no such file."""
    with (
        _logged_errors() as errors,
        patch.object(verification, "_PAUSE_S", 0),
        patch.object(directory_view, "_PAUSE_S", 0),
    ):
        site = site_before(seed, one)
        paths = _paths_for(site, one)
        if not paths:
            return None
        try:
            if_lost = _act(site, one, site.rng.choice(paths))
            if one.action not in NIGHTS:  # these leave the site alone
                require(not (_finish(site, errors) and if_lost), "told", if_lost)
        except BrokenError as error:
            return str(error)
        except Exception as error:  # noqa: BLE001 - a command would end with a traceback
            places = " < ".join(frame.name for frame in reversed(traceback.extract_tb(error.__traceback__)))
            return f"advice: {error!r} in {places}"
    return ""


def failure_of(seed, chosen=None):
    """Run all combinations, or the `chosen` ones. Return a report of those that fail, or ""."""
    failed = [(one, broken) for one in chosen or combinations() if (broken := run(seed, one))]
    lines = [f"{broken}\n  python -m tests.storage.worn.matrix {seed} {one}" for one, broken in failed[:_SHOWN]]
    return "\n".join([f"{len(failed)} combinations break an invariant", *lines]) if failed else ""


def main(seed, words):
    count = failed = 0
    for one in combinations(words):
        broken = run(seed, one)
        count += broken is not None
        if broken:
            failed += 1
            sys.stdout.write(f"{one} | {broken}\n")
            sys.stdout.flush()
    sys.stdout.write(f"seed {seed}: {failed} of {count} combinations fail\n")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
