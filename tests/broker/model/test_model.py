"""The delivery model with fixed seeds. README.md explains the model, and `make model` tries fresh seeds."""

import sys
from functools import partial

import pytest

from tests import campaign
from tests.broker.model import runs
from tests.harness.depth import FIRST_SEED, seeds

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def process():
    with campaign.processes(1) as executor:
        yield executor


def check(process, kind, seed):
    if sys.flags.hash_randomization:
        report = process.submit(campaign.failure_of, kind, seed, shortens=False).result()
    else:  # with PYTHONHASHSEED=0, debuggers and coverage tools can follow the run
        report = campaign.failure_of(kind, seed, shortens=False)
    if report:
        pytest.fail(report, pytrace=False)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(90))
def test_every_message_is_delivered_or_reported_as_missed(process, seed):
    check(process, "simulation", seed)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(400))
def test_a_site_keeps_the_promises_of_the_manual(process, seed):
    check(process, "site", seed)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(60))
def test_an_untuned_site_loses_no_job_command_or_reading(process, seed):
    check(process, "untuned", seed)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(30))
def test_an_untuned_cluster_loses_none_either(process, seed):
    if report := process.submit(campaign.failure_of, "untuned-cluster", seed, shortens=False).result():
        pytest.fail(report, pytrace=False)


@pytest.mark.parametrize("seed", seeds(4))
def test_a_cluster_keeps_them_too(process, seed):
    """Each seed takes seconds, so `tests/jetstream/model` has the failed ones as traces."""
    if report := process.submit(campaign.failure_of, "cluster", seed, shortens=False).result():
        pytest.fail(report, pytrace=False)


@pytest.mark.weekly
@pytest.mark.parametrize("kind", runs.KINDS)
def test_a_seed_gives_the_same_packets_in_another_process_and_after_other_seeds(process, kind):
    chosen, packets_of = [FIRST_SEED + 1, FIRST_SEED + 2], partial(runs.packets_of, kind)
    first = list(process.map(packets_of, chosen))
    with campaign.processes(1) as other:
        second = list(other.map(packets_of, reversed(chosen)))
    assert first == second[::-1]
    assert first[0] != first[1]
