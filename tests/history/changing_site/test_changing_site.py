"""A site can change, and its numbers stay right. `make model KIND=changes` tries fresh seeds."""

import pytest

from tests.harness.depth import seeds
from tests.history.changing_site import runs
from tests.history.changing_site.broker import running_site
from tests.history.changing_site.sensors import Family

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", seeds(3))
def test_every_reader_gives_the_true_value(seed, tmp_path):
    report = runs.report_of(runs.run_seed(seed, tmp_path))
    assert not report, report


@pytest.mark.weekly
@pytest.mark.parametrize("seed", [17995503430027, 17995457130142, 17995450760089, 17995440120061])
def test_sites_with_expired_messages_in_several_logs(seed, tmp_path):
    report = runs.report_of(runs.run_seed(seed, tmp_path))
    assert not report, report


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A site with described sensors of each kind, and a sink."""
    with running_site(tmp_path) as site:
        monkeypatch.setattr(runs, "KINDS_OF_A_SITE", 3)
        run = runs.Run(site, seed=1)
        for family in run.families:
            family.clock, family.sends_lists = "unix", False
            entry = run.operator.add(family, family.topic_filter)
            entry.is_timed = True
            for name in family.fields:
                run.operator.describe(entry, name)
        site.restart(*run.operator.topics())
        run.measure(run.families[0])
        run.add_sink(run.families[0])
        assert not run.readers.findings
        yield run


def faults_of(run: runs.Run, families: list[Family]) -> set[tuple[str, str]]:
    for family in families:
        run.look(family, with_commands=True)
    return {finding[:2] for finding in run.readers.findings}


def test_each_reader_is_caught_if_the_operator_misses_a_firmware_update(run):
    for sensor in run.sensors:
        sensor.firmware = {name: one._replace(scale=2 * one.scale) for name, one in sensor.firmware.items()}
    for _ in range(4):
        run.upload(hours=2)
    faults = faults_of(run, run.families * 2)
    readers = {reader for reader, fault in faults if fault == "incorrect value"}
    assert readers >= {"chart", "steps", "held", "SQL", "export", "last value", "sink"}
    assert readers & {"increase", "consumption"}
    assert ("alarm", "no alarm") in faults


def test_a_repeated_and_a_lost_reading_are_caught(run):
    family = run.families[0]
    repeating, losing = family.sensors[:2]
    run.site.send([(repeating.topic, repeating.payload_of(repeating.readings[-1:]))])
    losing.measure(run.hour_ms + 1000, run.rng)
    losing.readings[-1].arrival_ms = run.site.clock.now_ms()
    run.operator.stored_by[losing.readings[-1]] = run.operator.present(losing)
    expected = {(reader, fault) for reader in ("presence", "sink") for fault in ("twice", "missing")}
    assert faults_of(run, [family]) >= expected
