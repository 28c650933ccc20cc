"""The ways in which a file goes bad."""

import itertools
import math
import random
from dataclasses import dataclass
from pathlib import Path

from tests.storage.harness import DIRECTORY, ROOT
from tests.storage.wear import BLOCK_BYTES, Owner

from .kinds import Kind
from .ledger import number_of

CABLES = ("loose-cable", "broken-cable", "one-error")
OWNERS = {"closed": Owner.OTHER, "write-protected": Owner.OTHER_READABLE}
LASTING = ("missing", "empty", "cut", "zeroed", "bad-sector", "copied", "copied-over")
PASSING = ("recovering-sector", *CABLES, *OWNERS, "unmounted")

_TAIL_MARKS = 12  # the marks of the records that may still wait in memory


@dataclass
class Damage:
    """What has gone bad, and what may be lost with it."""

    kind: Kind
    fault: str
    path: Path
    content: bytes  # before the fault
    later_marks: range = range(0)  # what this run may still store in the bad file
    returned: bytes = b""  # the content of a segment that has come back from a backup

    @property
    def passes(self):
        return self.fault in PASSING

    def may_lose(self, value):
        mark = value[:8]
        return (mark in self.content and mark not in self.returned) or number_of(value) in self.later_marks


def is_possible(kind, fault, moment):
    if fault == "copied":
        return (kind.name, moment) == ("data-directory", "running")
    if fault == "copied-over":
        return kind.name == "data-directory" and moment in ("stopped", "killed", "restored")
    if fault == "unmounted":
        is_of_logs = kind.name in ("log-directory", "logs-directory")
        # A running broker has files open in the other two folders, or exits without them.
        return is_of_logs or (kind.name in ("journal-directory", "meta-directory") and moment != "running")
    if fault == "missing":
        return kind.name != "data-directory"
    return not kind.is_directory or fault in (*CABLES, *OWNERS)


def spoil(site, kind, fault, path):
    """Give a file or directory a fault, and note that in `site.damage`."""
    fs, rng = site.fs, site.rng
    site.damage = Damage(kind, fault, path, b"".join(map(fs.content, fs.files(path))))
    if site.is_running and kind.is_appended_to:
        site.damage.later_marks = range(site.ledger.count - _TAIL_MARKS, 1 << 30)
    if fault == "missing":
        fs.remove_tree(path)
    elif fault == "unmounted":
        # A running broker doesn't wait for a disk that is mounted at the log's own directory.
        fs.unmount(path, is_link=kind.name == "log-directory" and (site.is_running or rng.random() < 0.5))
    elif fault == "copied":
        _replace_by_copy(site)
    elif fault == "copied-over":
        _copy_over_newer_data(site)
    else:
        wear_out(fs, fault, path, rng, is_directory=kind.is_directory)


def wear_out(fs, fault, path, rng, *, is_directory):
    """Give a path a wrong owner, a bad cable or bad bytes. `fs` is the simulated disk, or `WornFiles`."""
    if fault in OWNERS:
        fs.wear_of(path).owner = OWNERS[fault]
    elif fault in CABLES:
        fs.wear_of(path).cable = _cable(fault, rng, 400 if is_directory else 12)
    else:
        _spoil_bytes(fs, fault, path, rng)


def _spoil_bytes(fs, fault, path, rng):
    data = fs.content(path)
    position = rng.randrange(len(data.rstrip(b"\0")) or len(data) or 1)
    start = position - position % BLOCK_BYTES
    end = min(len(data), start + BLOCK_BYTES)
    if fault == "empty":
        fs.overwrite(path, b"")
    elif fault == "cut":
        fs.overwrite(path, data[:position])
    elif fault == "zeroed":
        fs.overwrite(path, data[:start] + bytes(end - start) + data[end:])
    else:
        fs.make_unreadable(path, start, end)


def _cable(fault, rng, accesses):
    """Return whether each access works: every second one, those before the nth, or all but the nth."""
    if fault == "loose-cable":
        chance = random.Random(rng.random())
        return iter(lambda: chance.random() < 0.5, None)
    before = itertools.repeat(True, int(math.exp(rng.uniform(0, math.log(accesses)))) - 1)
    return itertools.chain(before, [False], itertools.repeat(fault == "one-error"))


def _replace_by_copy(site):
    """Copy the directory as `cp` does, one entry after the other while the broker works, and go on with the copy."""
    promised, copies = site.ledger.copy(), {}
    entries = [DIRECTORY / name for name in site.fs.listdir(DIRECTORY)]
    if site.rng.random() < 0.5:
        site.rng.shuffle(entries)
    slow = site.rng.sample([entry for entry in entries if entry.name.islower()], 2)  # two of the folders take long
    for entry in entries:
        copies |= {path: site.fs.content(path) for path in site.fs.files(entry)}
        for _ in range(site.rng.randint(1, 3) if entry in slow else 0):
            site.publish(4)
            site.harness.checkpoint()
    site.stop(clean=False)
    site.ledger.promise_only(promised)
    site.fs.remove_tree(DIRECTORY)
    _write_copies(site, copies)


def _copy_over_newer_data(site):
    """Save the directory, let the broker work, and go back with `cp -a saved/. data/`, which leaves the newer files."""
    promised = site.ledger.copy()
    saved = {path: site.fs.content(path) for path in site.fs.files(DIRECTORY)}
    for _ in range(site.rng.randint(1, 2)):
        site.publish(site.rng.randint(1, 6))
        # Log `a` gets new segments, which outlast the copy. Log `b` only grows its active one, which the copy replaces.
        site.harness.storage.put([site.position_put("b")])
        site.stop()
    site.ledger.promise_only(promised)
    _write_copies(site, saved)
    site.damage.content = b""  # the copy is whole, so nothing of it may be lost


def _write_copies(site, copies):
    for path, content in copies.items():
        for directory in reversed(path.parents):
            if ROOT in directory.parents:
                site.fs.mkdir(directory)
                site.fs.sync_dir(directory.parent)
        site.fs.overwrite(path, content)
