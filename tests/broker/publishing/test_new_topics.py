"""The first message on a topic is plain if it can be, and has the same effects as a checked one."""

import random

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.access.token_bucket import Rate
from highway.broker.connections.publish import Publisher
from highway.storage import BALANCED
from tests.broker.bundles import stored
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5
from tests.harness.depth import seeds

ENTRIES = ((b"fleet/#", "fleet", BALANCED),)
RULES = (
    AclRule(allow=False, permissions=frozenset({Permission.PUBLISH}), topic_filter=b"fleet/denied/#"),
    AclRule(allow=True, permissions=frozenset(Permission), topic_filter=b"#"),
)
REFUSED = ["fleet/denied/{}", "unmatched/{}", "$SYS/{}"]
CLOSING = ["fleet/+/{}", "fleet/\0{}", "", "fleet" + "/{0}" * 20]


@pytest.mark.interpreted("watches the calls of a compiled function")
def test_first_messages_are_plain(tmp_path, monkeypatch):
    monkeypatch.setattr(Publisher, "on_publish", lambda *_: pytest.fail("a message was decoded by itself"))
    harness = BrokerHarness(tmp_path, ENTRIES, acl=RULES)
    gateway = harness.connect("gateway")

    for numbers in ([0], [1], range(100)):
        gateway.send(b"".join(packets.publish(f"fleet/{number}", b"x", qos=1, packet_id=1) for number in numbers))

    assert len(stored(harness, "fleet")) == 102


def test_a_part_of_a_name_is_no_topic(tmp_path):
    harness = BrokerHarness(tmp_path, ENTRIES)
    message = packets.publish("fleet/valve", b"x")
    sensors = {length: harness.connect(f"s{length}") for length in range(1, len(message))}
    before = harness.broker.router.new_topics

    for length, sensor in sensors.items():
        sensor.send(message[:length])

    assert harness.broker.router.new_topics == before


def random_reads(rng, codec):
    """Return reads with messages on old and new topics. A few are refused, and some reads end within a packet."""
    reads = [b""]
    for number in range(1, 400):
        refused = REFUSED if codec is packets5 else REFUSED[:1]  # the others would close the connection
        pattern = rng.choice(refused) if rng.random() < 0.03 else "fleet/{}"
        topic = (rng.choice(CLOSING) if number == 390 else pattern).format(rng.randrange(300))
        options = {"qos": rng.choice([0, 1, 1, 2]), "packet_id": number, "retain": rng.random() < 0.1}
        packet = codec.publish(topic, b"%0*d" % (rng.choice([1, 200]), number), **options)
        cut = rng.choice([0, 0, rng.randrange(len(packet))])
        reads[-1:] = [reads[-1] + packet[:cut], packet[cut:]] if rng.random() < 0.1 else [reads[-1] + packet]
    return list(filter(None, reads))


def effects_of(directory, codec, reads):
    directory.mkdir()
    harness = BrokerHarness(directory, ENTRIES, acl=RULES, new_topics=Rate(8, 1), max_topic_levels=10)
    reader = harness.connect("reader").send(packets.subscribe(1, ("fleet/#", 0)))
    gateway = harness.connect5("gateway") if codec is packets5 else harness.connect("gateway")
    for data in reads:
        gateway.send(data)
        for _ in range(10):
            harness.advance(1)
    assert gateway.link.closed
    return stored(harness, "fleet"), gateway.link.written, reader.link.written, set(harness.broker.core.devices.topics)


@pytest.mark.slow
@pytest.mark.interpreted("switches off a compiled shortcut")
@pytest.mark.parametrize("codec", [packets, packets5], ids=["3.1.1", "5"])
@pytest.mark.parametrize("seed", seeds(8))
def test_checking_topics_early_changes_nothing(tmp_path, monkeypatch, codec, seed):
    reads = random_reads(random.Random(seed), codec)
    early = effects_of(tmp_path / "early", codec, reads)
    monkeypatch.setattr(Publisher, "_check_topics", lambda *_: False)

    assert early == effects_of(tmp_path / "late", codec, reads)
    assert len(early[0]) > 350
