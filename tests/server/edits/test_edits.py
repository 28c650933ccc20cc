"""A broker that has reloaded behaves like one that has just started. `runs.py` has the rules."""

import random
from pathlib import Path

import pytest

from highway.config.schema import ConfigFile
from tests.harness.depth import seeds
from tests.server.edits import runs
from tests.server.edits.probes import Probe, differences
from tests.server.edits.sections import COVERED_ELSEWHERE, EDITED

TESTS = Path(__file__).parents[2]
MAX_EDITS = 40


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(8))
def test_a_reloaded_broker_behaves_like_a_fresh_one(seed):
    report = runs.failure_of(seed)
    assert not report, f"{report}\n\nTo repeat it: make model KIND=edits SEED={seed} RUNS=1"


def test_each_section_has_an_edit_or_names_its_test():
    inner = [f"{key}.{name}" for key, section in ConfigFile.subsections().items() for name in section.subsections()]
    inner.append("auth.plugins")  # each plugin defines its own keys, so the schema has no section
    assert sorted([*EDITED, *COVERED_ELSEWHERE]) == sorted([*ConfigFile.model_fields, *inner])


@pytest.mark.parametrize("test", sorted(set(COVERED_ELSEWHERE.values())))
def test_each_named_test_exists(test):
    file, name = test.split("::")
    assert f"def {name}(" in (TESTS / file).read_text("utf-8")


@pytest.mark.slow
def test_the_probe_of_each_section_sees_its_edits():
    """Without this, two brokers could agree only because the probes are blind."""

    def answers_after_start():
        if place.start_afresh():
            return None
        probe = Probe(place)
        probe.close()
        return probe.answers

    def is_seen(section):
        for _ in range(MAX_EDITS):
            folder.edit_section(section)
            after = answers_after_start()
            if after and any(key[1] == EDITED[section].question for key in differences(before, after)):
                return True
        return False

    with runs.site(random.Random(0)) as (folder, place, _):
        folder.start_with(http={"port": "${P3}"}, listeners={"a": {"port": "${P0}"}})
        before = answers_after_start()
        assert [section for section in EDITED if not is_seen(section)] == []
