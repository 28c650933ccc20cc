"""Sessions whose replays 0.17.0 delivered on plain topics continue where they were, on prefixed topics."""

import pytest

from highway.config import Source
from highway.errors import ConfigError
from tests.harness.broker_process import BrokerProcess
from tests.harness.raw_client5 import RawClient5

SETTINGS = {"topics": [{"topic": "#", "log": "all", "durability": "SAFE"}]}
# Client id: its filters in 0.17.0, its filters now, and the topics on which it gets a message of `a/x`.
SESSIONS = {
    "replay": (["$replay/0/a/x"], ["$replay/0/a/x"], ["$replay/0/a/x"]),
    "member": (["$share/g/$replay/0/a/x"], ["$share/g/$replay/0/a/x"], ["$replay/0/a/x"]),
    "offsets": (["$log/0/a/x"], ["$log/0/+/a/x"], ["$log/0/{}/a/x"]),
    "wildcard": (["$log/0/+/x"], ["$log/0/+/+/x"], ["$log/0/{}/a/x"]),
    "chain": (["$log/0/x", "$log/earliest/+/x"], ["$log/0/+/x", "$log/earliest/+/+/x"], ["$log/earliest/{}/a/x"]),
}


def publish(broker, *numbers):
    with broker.client("publisher") as publisher:
        for number in numbers:
            publisher.publish("a/x", b"%d" % number, qos=1)


def received(broker, name, count, filters=()):
    """Return (topic, payload) of the messages that wait for a session, which then subscribes to `filters`."""
    with broker.client(name, clean=False) as client:
        messages = client.messages(count)
        for topic_filter in filters:
            assert client.subscribe((topic_filter, 1)) == [1]
        client.ping()
        messages += client.waiting_messages()
        client.disconnect()
    return [(message.topic, int(message.payload)) for message in messages]


def expected(name, *numbers):
    return [(topic.format(number), number) for number in numbers for topic in SESSIONS[name][2]]


@pytest.mark.sampled
@pytest.mark.parametrize("end", ["stop", "kill"])
def test_a_plain_replay_keeps_its_position_through_an_upgrade(tmp_path, released, end):
    broker = BrokerProcess(tmp_path)
    current, broker.program = broker.program, released("0.17.0")
    broker.write_config({**SETTINGS, "replay_topics": "plain"})
    with broker:
        publish(broker, 0)
        for name, (filters, _, _) in SESSIONS.items():
            with broker.client(name, clean=False) as client:
                client.subscribe(*[(topic_filter, 1) for topic_filter in filters])
                assert client.message().payload == b"0"
                client.disconnect()
        publish(broker, 1)
        for name in SESSIONS:
            with broker.client(name, clean=False) as client:
                client.auto_ack = False
                assert client.message().payload == b"1"
        publish(broker, 2)

    broker.program = current
    broker.write_config(SETTINGS)
    with broker:  # it converts the sessions
        publish(broker, 3)
        getattr(broker, end)()
    with broker:
        for name, (_, filters, _) in SESSIONS.items():
            assert received(broker, name, 3, filters) == expected(name, 1, 2, 3), name
    assert broker.lines("ERROR") == []


def test_of_two_forms_of_one_replay_the_prefixed_one_stays_at_the_earlier_position(tmp_path, released):
    broker = BrokerProcess(tmp_path)
    current, broker.program = broker.program, released("0.17.0")
    broker.write_config(SETTINGS)
    with broker:
        publish(broker, 0, 1, 2)
        with RawClient5.connected(broker.port, "both", session_expiry_interval=600, receive_maximum=1) as client:
            client.auto_ack = False
            client.subscribe(("$log/0/a/x", 1), ("$log/latest/+/a/x", 1))
            assert client.message().topic == "$log/0/a/x"
    broker.program = current
    for numbers in ([0, 1, 2], []):
        with broker:
            assert [number for _, number in received(broker, "both", len(numbers))] == numbers


def test_the_key_may_stay_with_its_former_default_and_otherwise_names_the_upgrade_step(tmp_path):
    path = tmp_path / "highway.yaml"
    path.write_text("unmatched: store\nreplay_topics: prefixed")
    assert Source(path).load().file.unmatched == "store"
    path.write_text("unmatched: store\nreplay_topics: plain")
    with pytest.raises(ConfigError, match=r"highway.yaml:2.*remove this key.*\$log/<from>/\+/<filter>"):
        Source(path).load()
