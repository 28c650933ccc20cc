"""A site that is migrated, restored or erased behaves like its twin, which only restarts. `twins.py` has the site.

After a clock step, the generations stay behind. Such a twin neither seeks in its sinks nor relies on bookmarks.
"""

import re
import time

import pytest

from highway.foundations.stored_keys import HISTORY_MARK, describe
from highway.storage.checking.directory_view import look_at
from tests.harness.databases import Postgresql
from tests.jetstream.twins import FEATURES, HOUR_S, Twin

BEHIND_S = -60 * 24 * HOUR_S
FIRST_ROUND = {
    "sessions": [("valve/a", b"in flight"), ("valve/a", b"round0")],
    "retained_messages": ([("setting/round0", b"on")], b"on"),
    "groups": [("jobs/print", b"round0")],
    "delays": ([], 0),
    "flood_copies": [("flood/command", b"round0")],
    "mailboxes": (
        b"round0",
        [b"7"],
        ["for all rounds since round0"],
        [
            ("done in round0", "acknowledged"),
            ("withdrawn in round0", "withdrawn"),
            ("too late in round0", "expired"),
            ("round0", "acknowledged"),
        ],
    ),
    "alarms_and_history": ([("cold/round0", "above")], [-20, -3]),
    "parquet_sink": 3,
    "unpack_sink": {"a": [1, 2]},
    "bridges": ([b"round0"],) * 3,
}


@pytest.fixture(scope="module")
def database():
    with Postgresql() as database:
        yield database


def live(twin, moves):
    """Play a round for each move, and yield what each feature has seen."""
    twin.partner.start()
    twin.node.start()
    for number, move in enumerate(moves):
        rounds = {feature.__name__: feature(twin, f"round{number}") for feature in FEATURES}
        for one in rounds.values():
            next(one)
        move(twin)
        twin.node.start()
        yield {name: next(one) for name, one in rounds.items()}


@pytest.fixture(scope="module")
def restarted(database, tmp_path_factory):
    with Twin(tmp_path_factory.mktemp("restarted"), database) as twin:
        rounds = list(live(twin, [Twin.stay] * 3))
    assert {name: rounds[0][name] for name in FIRST_ROUND} == FIRST_ROUND, "twins that see nothing would agree too"
    return rounds


@pytest.mark.sampled
@pytest.mark.parametrize(
    "moves",
    [
        pytest.param([Twin.migrate, Twin.restore_to_cluster, Twin.migrate], id="migrated"),
        pytest.param([Twin.restore_to_cluster, Twin.erase, Twin.restore_to_directory], id="restored"),
    ],
)
def test_a_moved_site_behaves_as_after_a_restart(database, restarted, tmp_path_factory, moves):
    with Twin(tmp_path_factory.mktemp("moved"), database) as twin:
        for seen, expected in zip(live(twin, moves), restarted, strict=True):
            assert seen == expected


def keys_with_times_near(directory, time_ms):
    """Return the keys whose values have a number within a day of `time_ms`, as digits or as a u64."""
    found = set()
    for key, value in look_at(directory).recovered.meta.items():
        numbers = [*map(int, re.findall(rb"\d{13}", value))]
        numbers += [int.from_bytes(value[start : start + 8]) for start in range(len(value) - 7)]
        if any(abs(number - time_ms) < 24 * HOUR_S * 1000 for number in numbers) and not key.startswith(HISTORY_MARK):
            found.add(describe(key))
    return found


@pytest.mark.weekly
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("clock_error_s", "moves"),
    [
        pytest.param(BEHIND_S, [Twin.migrate, Twin.migrate], id="behind"),
        pytest.param(-BEHIND_S, [Twin.restore_to_directory, Twin.restore_to_cluster], id="ahead"),
    ],
)
def test_a_site_whose_clock_was_set_keeps_its_ages(database, restarted, tmp_path_factory, clock_error_s, moves):
    directory = tmp_path_factory.mktemp("stepped")
    commit_ms = (time.time() + clock_error_s) * 1000
    with Twin(directory, database, clock_error_s) as twin:
        original = twin.node.data
        for seen, expected in zip(live(twin, moves), restarted, strict=False):
            assert seen == expected
        twin.run("backup", "create", directory / "backup")
    assert "session of sleeper" in keys_with_times_near(original, commit_ms)
    assert keys_with_times_near(directory / "backup", commit_ms) == set(), "`COMMIT_TIMES` lacks these times"
