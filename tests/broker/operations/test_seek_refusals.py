"""A group's seek drops no unfinished job unless the operator allows it."""

import re

import pytest

from highway.broker.operations import groups
from highway.errors import SeekRefusedError
from highway.storage import Durability
from tests.broker.flood_protection.awaited_messages import command, flood, start
from tests.broker.harness import BrokerHarness
from tests.broker.workers import GROUP, NAMED, configure, group, leave, operate, publish, work, worker

ENTRIES = (b"jobs/#", "jobs", Durability.SAFE), (b"#", "other", Durability.SAFE)


def seek(harness, position, name=GROUP):
    return operate(harness, groups.seek_group, harness.broker, group(harness, name), position)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["unread", "in flight", "returned", "parked"])
@pytest.mark.parametrize("per_topic", [{}, {"jobs": 10}], ids=["one log", "per_topic"])
def test_a_refused_seek_moves_nothing_and_its_advice_keeps_every_job(tmp_path, state, per_topic):
    harness = BrokerHarness(tmp_path, ENTRIES, per_topic=per_topic, named_groups=NAMED)
    configure(harness, ordered_groups=frozenset(NAMED if state == "parked" else ()))
    pod = worker(harness, receive_maximum=4)
    publish(harness, [99])
    assert work(pod) == [99]
    if state == "unread":
        leave(pod)
    for number, topic in enumerate("aabbc"):
        harness.advance(1)
        publish(harness, [number], f"jobs/{topic}")
    if state == "returned":
        leave(pod)

    for _ in range(2):
        with pytest.raises(SeekRefusedError, match="would skip 4 messages") as refusal:
            seek(harness, "-1")
    assert seek(harness, re.search(r"seek to (\S+)", refusal.value.hint)[1]).undo is None
    assert set(work(worker(harness))) == {0, 1, 2, 3, 4}


def test_a_seek_may_pass_other_topics_and_finished_jobs(tmp_path):
    harness = BrokerHarness(tmp_path, named_groups=NAMED)
    pod = worker(harness)
    publish(harness, [0])
    assert work(pod) == [0]
    leave(pod)
    publish(harness, [1], "noise")
    publish(harness, [2])
    seek(harness, "-1")
    assert work(worker(harness)) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("position", ["earliest", "1d"])
def test_a_seek_back_is_not_refused_for_jobs_that_exist_only_as_copies(tmp_path, position):
    harness, name = start(tmp_path), "$share/g/door/#"
    configure(harness, named_groups={name.encode(): None})
    command(harness, b"1")
    flood(harness)
    with pytest.raises(SeekRefusedError, match="would skip 1 message"):
        seek(harness, str(harness.storage.logs["other"].high_watermark), name)
    seek(harness, position, name)
    assert work(worker(harness, group=name)) == [1]
