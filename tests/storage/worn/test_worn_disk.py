"""The worn disk with fixed seeds. `make model KIND=disk` runs every combination with fresh ones."""

import random
from pathlib import Path

import pytest

from tests.harness.depth import seeds

from . import matrix
from .kinds import KINDS, LAYOUT, LOG_DIRECTORY

pytestmark = pytest.mark.slow

# The seed and the combinations that show a repaired fault. `make mutations` reverts the engine's repairs.
REPAIRED = {
    "unreadable checkpoint": "1 newer-checkpoint bad-sector,recovering-sector start",
    "closed checkpoint": "1 newer-checkpoint closed start",
    "missing snapshot": "1 snapshot missing start",
    "copy of a running broker": "3 copied",
    "unreadable FLOORS": "1 FLOORS bad-sector start",
    "lost FORMAT": "1 FORMAT missing,zeroed,bad-sector start,backup",
    "closed segment": "1 sealed-segment closed retention,reload stopped,killed",
    "scrub": "1 sealed-segment bad-sector,recovering-sector scrub",
    "backup": "1 sealed-segment,newest-journal bad-sector backup",
    "restored active segment": "1 active-segment cut restore",
    "deleted active segment": "1 active-segment missing start,retention",
    "unmounted logs": "1 unmounted start,retention",
    "verify beside retention": "1 RESERVE missing slow-verify",
    "power cut after a loss": "1 newest-journal,meta-directory missing,empty,cut power-cut",
    "restored journal": "17989589840001 newest-journal missing,zeroed restored",
    "missing segment of the checkpoint": "17989604103 sealed-segment missing killed start,repair",
    "reload with a loose cable": "17989604105 log-directory loose-cable reload",
    "compaction": "1 sealed-segment bad-sector compaction",
    "erasure": "1 active-segment,spare-journal cut,broken-cable erasure",
    "missing logs directory": "1 logs-directory missing start",
    "copy over newer data": "1 copied-over start,backup,repair",
    "reload of a stopped log": "1 active-segment closed stopped-reload",
    "reload of an unwritten tail": "17990575880000 active-segment,log-directory write-protected reload",
    "reload of an unwritten tail with a broken cable": "17990575880000 logs-directory broken-cable reload",
    "start without the disk": "1 unmounted stopped,killed,restored start",
    "erasure without the disk": "1 unmounted erasure",
    "unreadable backup": "1 in-backup FORMAT,FLOORS,sealed-segment bad-sector,recovering-sector restore",
    "rotation with a read error": "1 sealed-segment recovering-sector,closed rotate-damaged",
    "rotation with a closed folder": "1 log-directory closed rotate",
    "rotation on a full disk": "1 sealed-segment,newer-checkpoint bad-sector rotate-full",
}


def check(seed, chosen):
    assert chosen
    if report := matrix.failure_of(seed, chosen):
        pytest.fail(report, pytrace=False)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(12))
def test_one_bad_file_breaks_no_invariant(seed):
    check(seed, random.Random(seed).sample(matrix.combinations(), 80))


@pytest.mark.parametrize("name", REPAIRED)
def test_a_repaired_fault_stays_repaired(name):
    seed, *words = REPAIRED[name].split()
    check(int(seed), matrix.combinations(words))


@pytest.fixture(scope="module")
def sites():
    """Sites that together have every kind of file."""
    return [
        matrix.site_before(seed, matrix.Combination("POISON", "missing", moment, "start"))
        for seed in (1, 17989604105)
        for moment in matrix.MOMENTS
    ]


def found_in(site):
    return {path for kind in KINDS.values() for path in kind.find(site)}


def test_every_path_of_the_layout_has_a_kind(sites):
    paths = {path for value in vars(LAYOUT).values() for path in ([value] if isinstance(value, Path) else value)}
    assert paths - set().union(*map(found_in, sites)) == set()


def test_every_file_that_the_broker_writes_has_a_kind(sites):
    for site in sites:
        files = site.fs.files(LAYOUT.directory)
        of_other_log = {path for path in files if path.parent.parent == LAYOUT.logs and path.parent != LOG_DIRECTORY}
        assert set(files) - of_other_log - found_in(site) == set()


def test_every_kind_occurs(sites):
    assert [kind.name for kind in KINDS.values() if not any(map(kind.find, sites))] == []
