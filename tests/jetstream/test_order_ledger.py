"""The ledger of the cluster's campaign finds each kind of fault."""

import pytest

from tests.jetstream.ordered_work import OrderLedger


def ledger_after(*numbers):
    ledger = OrderLedger()
    for number in numbers:
        ledger.begin("pod", "node", "jobs/0", number)
        ledger.finish("jobs/0", number)
    return ledger


def test_jobs_may_be_repeated_in_order():
    ledger_after(0, 1, 0, 1, 2).check({"jobs/0": 3}, timeout=0)


@pytest.mark.parametrize(
    ("numbers", "fault"),
    [([0, 1], "loss"), ([0, 1, 2, 1], "loss"), ([0, 2, 1, 2], "overtaking"), ([0, 1, 0, 2], "overtaking")],
)
def test_a_missing_stale_or_early_job_is_a_fault(numbers, fault):
    with pytest.raises(AssertionError, match=fault):
        ledger_after(*numbers).check({"jobs/0": 3}, timeout=0)


def test_two_workers_on_one_topic_are_a_fault():
    ledger = OrderLedger()
    for worker in "pod", "other":
        ledger.begin(worker, "node", "jobs/0", 0)
    with pytest.raises(AssertionError, match="overlap"):
        ledger.check({})
