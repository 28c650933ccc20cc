"""State that survives a kill of the broker. `tests/crash` tests kills in full traffic."""

from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.publisher import publish_all


def test_a_qos_2_exchange_across_kills_delivers_its_message_once(own_broker: BrokerProcess) -> None:
    own_broker.start()
    with own_broker.client("away", clean=False) as subscriber:
        subscriber.subscribe(("safe/#", 2))
        subscriber.disconnect()
    publisher = own_broker.client("gateway", clean=False)
    publisher.send(packets.publish("safe/q2", b"once", qos=2, packet_id=7))
    publisher.expect_bytes("50020007")
    own_broker.restart()
    # The publisher lost the PUBREC and resends the message, so the broker must remember its packet id.
    publisher = own_broker.client("gateway", clean=False)
    assert publisher.session_present
    publisher.send(packets.publish("safe/q2", b"once", qos=2, packet_id=7, dup=True))
    publisher.expect_bytes("50020007")
    publisher.send(packets.ack(0x62, 7))
    publisher.expect_bytes("70020007")
    own_broker.restart()
    publisher = own_broker.client("gateway", clean=False)
    publisher.send(packets.ack(0x62, 7))
    publisher.expect_bytes("70020007")
    publish_all(own_broker.port, "safe/q2", [b"last"])
    subscriber = own_broker.client("away", clean=False)
    assert [message.payload for message in subscriber.messages(2)] == [b"once", b"last"]
    assert subscriber.waiting_messages() == []


def test_retained_messages_sessions_and_wills_survive_a_kill(own_broker: BrokerProcess) -> None:
    own_broker.environment["HIGHWAY__LIMITS__WILL_GRACE"] = "0s"
    own_broker.start()
    with own_broker.client("watcher", clean=False) as watcher:
        watcher.subscribe(("st/#", 1), ("gone/#", 1))
        watcher.unsubscribe("gone/#")
        watcher.disconnect()
    with own_broker.client("publisher") as publisher:
        publisher.publish("st/kept", b"old", retain=True)
        publisher.publish("st/kept", b"new", retain=True)
        publisher.publish("st/cleared", b"x", retain=True)
        publisher.publish("st/cleared", b"", retain=True)
        publisher.publish("gone/x", b"x")
    dying = own_broker.client("dying", will=("st/will", b"offline", 1, True))
    dying.ping()
    own_broker.restart()
    with own_broker.client("fresh") as fresh:
        fresh.subscribe(("st/#", 1))
        # The will may still be on its way to the log. It then arrives as a live message.
        retained = {message.topic: message.payload for message in fresh.messages(2)}
        assert retained == {"st/kept": b"new", "st/will": b"offline"}, "the will must be published after a crash"
        assert fresh.waiting_messages() == []
    watcher = own_broker.client("watcher", clean=False)
    assert watcher.session_present
    got = [(message.topic, message.payload) for message in watcher.messages(5)]
    assert [payload for topic, payload in got if topic == "st/kept"] == [b"old", b"new"]
    assert ("st/will", b"offline") in got
    assert not [topic for topic, _ in got if topic.startswith("gone/")]


def test_repeated_kills_add_no_files(own_broker: BrokerProcess) -> None:
    """Repeated crashes must not fill the disk."""
    own_broker.start()
    publish_all(own_broker.port, "safe/x", [b"%d" % number for number in range(100)])
    own_broker.restart()
    # This start writes the first segment and the first snapshot while it already serves.
    wait_until(lambda: any(own_broker.data.glob("meta/*.snap")), what="a snapshot")
    before = files_of(own_broker)
    for _ in range(10):
        own_broker.restart()
    # A broker that is killed right after its start may or may not have created the next journal file.
    assert len(files_of(own_broker)) <= len(before) + 2, files_of(own_broker)


def files_of(broker: BrokerProcess) -> list[str]:
    return sorted(str(path.relative_to(broker.data)) for path in broker.data.rglob("*") if path.is_file())
