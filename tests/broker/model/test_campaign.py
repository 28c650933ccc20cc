"""What `make model` prints, and when it ends."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext

import pytest

from highway.broker.logs.feed import Feed
from highway.broker.publishing.retained import Retained
from tests import campaign
from tests.broker.model import rules, trace
from tests.broker.model.simulation import Simulation
from tests.broker.model.site import rules as site_rules
from tests.broker.model.site.site import Site

pytestmark = pytest.mark.slow

NEEDED = ("upgrade", "reload", "other"), ("begin", "door", 4), ("subscribe", "door", "all", 1), ("publish", ["all"], 0)


def fail_at_seed_7(seed):
    with closing(Simulation()) as simulation:
        try:
            for step in [("begin", "pump", 5), *NEEDED, ("settle",)] if seed == 7 else []:
                simulation.do(*step)
        except AssertionError as error:
            return simulation, error
    return simulation, None


@pytest.fixture
def faulty_broker(monkeypatch):
    """Plant a fault, and run the seeds in this process, which has the fault."""
    monkeypatch.setattr(Feed, "set_min_qos", lambda *_: None)
    monkeypatch.setattr(rules, "run", fail_at_seed_7)
    monkeypatch.setattr(campaign, "processes", ThreadPoolExecutor)
    monkeypatch.setattr(campaign, "_cpu_limit", nullcontext)


def test_a_campaign_prints_a_short_trace_and_goes_on(faulty_broker, capsys):
    assert campaign.main(["--kind", "simulation", "--seed", "6", "--runs", "3", "--jobs", "1"]) == 1
    _, error, call, ending = capsys.readouterr().out.split("\n\n", 3)
    assert error.startswith("Seed 7 failed: wrong QoS")
    assert ending == "To repeat it: make model KIND=simulation SEED=7 RUNS=1\n\nSeeds 6 to 8: 2 passed, 1 failed: [7]\n"
    assert "pump" not in call
    with pytest.raises(AssertionError, match="wrong QoS"):
        eval(call, {"repeat": trace.repeat})


def test_a_campaign_also_runs_a_site_with_each_seed(faulty_broker, monkeypatch, capsys):
    monkeypatch.setattr(Retained, "set", lambda *_, **__: None)
    monkeypatch.setattr(site_rules, "GROUPS", [[site_rules.RETAIN]] * 8)
    assert campaign.main(["--seed", "1", "--runs", "1", "--jobs", "1"]) == 1
    _, error, call, ending = capsys.readouterr().out.split("\n\n", 3)
    assert error.startswith("Seed 1 failed: wrong retained")
    assert ending.startswith("To repeat it: make model KIND=site SEED=1 RUNS=1")
    with pytest.raises(AssertionError, match="wrong retained"):
        eval(call, {"repeat": trace.repeat, "Site": Site})


def test_a_campaign_ends_after_its_duration(faulty_broker, monkeypatch, capsys):
    monkeypatch.setattr(campaign, "monotonic", iter([0, 40, 80]).__next__)
    assert campaign.main(["--seed", "1", "--duration", "60", "--jobs", "1"]) == 0
    assert capsys.readouterr().out.endswith("Seeds 1 to 2: 2 passed, 0 failed\n")
