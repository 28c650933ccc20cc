"""Replays in the form of the first release."""

from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.upgrades import is_stored_plain
from highway.config import Source
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets


@pytest.fixture
def harness(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"#", "all", Durability.BALANCED),), plain_replays=True)
    publish(harness, "a/x", "x")
    return harness


def publish(harness, *topics):
    harness.connect("p").send(b"".join(packets.publish(topic, b"v", qos=1, packet_id=1) for topic in topics))


def configure(harness, **changes):
    harness.settings = replace(harness.settings, **changes)
    harness.broker.reconfigure(harness.settings)


def subscribed(harness, client_id, topic_filter):
    return harness.connect(client_id, clean=False).send(packets.subscribe(1, (topic_filter, 1)))


def topics(client):
    return [message.topic for message in client.drain()]


FORMS = [
    ("$replay/0/a/x", "a/x", "$replay/0/a/x"),
    ("$share/{}/$replay/0/a/x", "a/x", "$replay/0/a/x"),
    ("$log/0/a/x", "$log/{0}/a/x", "$log/{0}/a/x"),
    ("$log/0/+/x", "$log/{0}/a/x", "$log/0/{1}/x"),
]


def test_the_key_chooses_the_form(tmp_path):
    (tmp_path / "c.yaml").write_text("replay_topics: plain")
    assert Source(tmp_path / "c.yaml").load().broker.plain_replays
    assert not Source().load().broker.plain_replays


@pytest.mark.parametrize(("topic_filter", "plain", "prefixed"), FORMS)
def test_both_forms_of_one_filter_get_their_own_topics(harness, topic_filter, plain, prefixed):
    publish(harness, *["a/x", "x"] * 99)  # so many that readers share encoded packets
    first = subscribed(harness, "first", topic_filter.format("g"))
    configure(harness, plain_replays=False)
    second = subscribed(harness, "second", topic_filter.format("h"))
    publish(harness, *["a/x", "x"] * 100)
    assert topics(first) == [plain.format(offset) for offset in range(0, 400, 2)]
    assert topics(second) == [prefixed.format(offset, offset + 1) for offset in range(0, 400, 2)]


@pytest.mark.parametrize(("topic_filter", "plain", "prefixed"), FORMS)
@pytest.mark.parametrize("is_plain", [True, False])
def test_a_stored_subscription_keeps_its_form_when_it_is_repeated(harness, topic_filter, plain, prefixed, is_plain):
    form = plain if is_plain else prefixed
    configure(harness, plain_replays=is_plain)
    assert topics(subscribed(harness, "c", topic_filter)) == [form.format(0, 1)]
    configure(harness, plain_replays=not is_plain)
    harness.restart()
    client = subscribed(harness, "c", topic_filter)
    publish(harness, "a/x", "x")
    assert topics(client) == [form.format(2, 3)]


@pytest.mark.parametrize(
    ("name", "source", "more", "expected"),
    [
        ("a", "", {}, False),
        ("a", "$replay/a", {}, True),
        ("$share/g/$replay/0/a", "$share/g/a", {}, True),
        ("$share/g/$replay/0/a", "$share/g/a", {"begun_ms": 0}, False),
        ("$log/0/a", "$log/a", {"begun_ms": 0}, True),
    ],
)
def test_the_form_of_an_earlier_subscription_is_recognised(name, source, more, expected):
    assert is_stored_plain({"name": name, "filter": "a", "source": source, **more}) is expected


@pytest.mark.parametrize("topic_filter", ["$replay/0/#", "$share/g/$replay/0/#"])
def test_a_plain_replay_needs_permission_to_replay(harness, topic_filter):
    configure(
        harness,
        acl=(AclRule(False, frozenset([Permission.REPLAY]), b"a/x"), AclRule(True, frozenset(Permission), b"#")),
    )
    assert topics(subscribed(harness, "c", topic_filter)) == ["x"]


def test_only_a_replay_gets_a_gap_without_a_subscription(harness):
    assert topics(subscribed(harness, "ordinary", "x")) == []
    harness.reboot()
    publish(harness, "x")
    assert topics(subscribed(harness, "replay", "$replay/0/x")) == ["x", "$gap/all", "x"]
    assert topics(harness.connect("ordinary", clean=False)) == ["x"]


@pytest.mark.parametrize("others", [[], [("$end/#", 0)]])
def test_the_end_comes_once_with_or_without_a_subscription(harness, others):
    client = harness.connect5("c")
    client.subscribe(*others, ("#", 1), user_property=[("replay-from", "0"), ("replay-until", "1")])
    assert topics(client) == ["a/x", "$end/all"]


def test_replies_have_the_requested_qos_while_the_window_has_capacity(harness):
    client = harness.connect5("c", receive_maximum=2)
    assert client.subscribe(("$fetch/1/x", 2), ("$range/x", 1), ("$fetch/0/a/x", 1)) == [2, 1, 1]
    assert [message.qos for message in client.messages()] == [1, 1, 0]
