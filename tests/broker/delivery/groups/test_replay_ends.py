"""A group's replay ends once its messages are sent, even if their topic has just left a delayed log."""

import pytest

from highway.broker.settings import TopicEntry
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.resuming import configure
from tests.harness import packets

SHARE = "$share/export/p/#"
REPLAY = [("replay-from", "earliest"), ("replay-until", "latest")]
ENTRIES = (b"p/#", "late", Durability.BALANCED), (b"#", "prompt", Durability.BALANCED)


@pytest.fixture
def harness(tmp_path):
    """The topic has a message that is due, one that is delayed for a minute, and one in its new log."""
    harness = BrokerHarness(tmp_path, ENTRIES, delays={"late": 60_000})
    publish(harness, b"due")
    harness.advance(61)
    publish(harness, b"delayed")
    configure(harness, entries=(TopicEntry(b"#", "prompt"),))
    publish(harness, b"new")
    return harness


def publish(harness, payload):
    harness.connect("publisher").send(packets.publish("p/1", payload, qos=1, packet_id=1)).drop()


def exporter_of(harness, topic_filter):
    exporter = harness.connect5("exporter")
    assert exporter.subscribe(("$end/#", 1)) == [1]
    assert exporter.subscribe((topic_filter, 1), user_property=REPLAY) == [1]
    return exporter


def got_by(client):
    """Return the payloads of the messages, and the topics of the notices."""
    messages = client.drain()
    notices = {one.topic for one in messages if one.topic.startswith("$")}
    return [one.payload for one in messages if one.topic not in notices], notices


@pytest.mark.parametrize("topic_filter", ["p/#", SHARE])
def test_a_replay_gets_all_below_its_ends_and_does_not_wait_for_later_messages(harness, topic_filter):
    assert got_by(exporter_of(harness, topic_filter)) == ([b"due", b"new"], {"$end/late", "$end/prompt"})


def test_beside_a_member_without_an_end_the_topic_keeps_its_order(harness):
    exporter = harness.connect5("exporter", receive_maximum=1)
    assert exporter.subscribe(("$end/#", 0)) == [0]
    exporter.link.congested = True
    exporter.send(exporter.codec.subscribe(1, (SHARE, 1), user_property=REPLAY))
    worker = harness.connect5("worker")
    assert worker.subscribe((SHARE, 1)) == [1]
    assert got_by(worker) == ([b"due"], set())
    harness.advance(61)
    assert got_by(worker) == ([b"delayed", b"new"], set())
    exporter.link.congested = False
    harness.settle()
    assert got_by(exporter) == ([], {"$end/late", "$end/prompt"})


@pytest.mark.slow
def test_an_ordered_group_leaves_the_new_jobs_to_a_worker_that_gets_the_delayed_ones(harness):
    configure(harness, named_groups={SHARE.encode(): None}, ordered_groups=frozenset([SHARE.encode()]))
    configure(harness, entries=(TopicEntry(b"p/#", "late", 60_000), TopicEntry(b"#", "prompt")))
    publish(harness, b"first")
    configure(harness, entries=(TopicEntry(b"#", "prompt"),))
    publish(harness, b"second")
    assert got_by(exporter_of(harness, SHARE)) == ([], {"$end/late", "$end/prompt"})
    worker = harness.connect5("worker")
    assert worker.subscribe((SHARE, 1)) == [1]
    harness.advance(61)
    assert got_by(worker)[0][-2:] == [b"first", b"second"]
