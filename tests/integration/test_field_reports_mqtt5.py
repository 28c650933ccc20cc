"""The reports of `test_field_reports` that concern MQTT 5."""

import os
import threading
import time
from collections.abc import Callable

import pytest

from tests.harness import packets, packets5
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.depth import DEPTH
from tests.harness.log_reader import log_range, read_log
from tests.harness.packets5 import option
from tests.harness.publisher import publish_all
from tests.harness.raw_client import PUBLISH, RawClient
from tests.harness.raw_client5 import RawClient5
from tests.harness.timing import PATIENCE_S

THOROUGH = DEPTH > 1
EXPIRY = {"session_expiry_interval": 300}


@pytest.fixture
def client5(broker: BrokerProcess) -> Callable[..., RawClient5]:
    """Return a function that connects a client with the given CONNECT settings."""

    def connected(client_id: str, **settings: object) -> RawClient5:
        return RawClient5.connected(broker.port, client_id, **settings)

    return connected


def test_a_client_without_an_id_gets_one_that_can_be_resumed(client5: Callable[..., RawClient5]) -> None:
    one, other = (client5("", clean_start=False, session_expiry_interval=60) for _ in range(2))
    name = one.connack.properties["assigned_client_identifier"]
    assert name != other.connack.properties["assigned_client_identifier"]
    for client in (one, other):
        client.ping()  # the other client did not take it over
    one.subscribe(("report/assigned", 1))
    one.close()
    other.publish("report/assigned", b"missed")
    back = client5(name, clean_start=False, session_expiry_interval=60)
    assert back.session_present
    assert back.message().payload == b"missed"
    back.leave(session_expiry_interval=0)


def test_a_keep_alive_timeout_has_a_reason_code(client5: Callable[..., RawClient5]) -> None:
    never, huge = client5("idle-never", keep_alive=0), client5("idle-huge", keep_alive=65535)
    start = time.monotonic()
    strict = client5("idle-strict", keep_alive=1)
    strict.expect_disconnect(0x8D)
    assert time.monotonic() - start >= 1.45
    never.ping()
    huge.ping()


def test_packets_may_arrive_byte_by_byte_and_in_pieces(
    broker: BrokerProcess, client5: Callable[..., RawClient5]
) -> None:
    watcher = client5("pieces-watch")
    watcher.subscribe(("report/pieces/#", 1))
    with RawClient5(broker.port) as client:
        pairs = [("name", "value"), ("name", "other")]
        whole = (
            packets5.connect("pieces-bytes", session_expiry_interval=0, user_property=pairs)
            + packets5.subscribe(1, ("report/pieces/b", 0), subscription_identifier=300)
            + packets5.publish("report/pieces/b", b"hi", user_property=pairs)
        )
        for byte in whole:
            client.send(bytes([byte]))
        message = client.message()
        assert (message.payload, message.identifiers, message.all("user_property")) == (b"hi", [300], pairs)
        assert watcher.message().properties == tuple(("user_property", pair) for pair in pairs)
        payload = os.urandom(300_000)
        data = packets5.publish("report/pieces/t", payload, qos=1, packet_id=9, content_type="x") + packets.PINGREQ
        for position in range(0, len(data), 1460):
            client.send(data[position : position + 1460])
            time.sleep(0.002)  # the reported device made these pauses
        client.expect_in_any_order("40020009", "d000")
    got = watcher.message()
    assert got.payload == payload
    assert got.properties == (("content_type", "x"),)
    assert [record.payload for record in read_log(broker.port, "report/pieces/+")][-1] == payload


BROKEN = {
    "NUL in a user property": packets5.publish("report/text", b"x", retain=True, user_property=[("a", "b\0")]),
    "surrogate in a content type": packets5.publish("report/text", b"x", retain=True, content_type=b"\xed\xa0\x80"),
    "ff fe in a response topic": packets5.publish("report/text", b"x", retain=True, response_topic=b"\xff\xfe"),
    "wildcard in a response topic": packets5.publish("report/text", b"x", retain=True, response_topic="a/#"),
    "NUL in a topic": packets5.publish("report/text\0", b"x", retain=True),
    "overlong slash in a topic": packets5.publish(b"report/text\xc0\xafx", b"x", retain=True),
    "NUL in a filter": packets5.subscribe(1, ("report/text/\0", 0)),
    "a property twice": packets5.publish("report/text", b"x", retain=True, content_type=["a", "b"]),
    "a property of another packet": packets5.publish("report/text", b"x", retain=True, receive_maximum=1),
}


@pytest.mark.parametrize("case", BROKEN)
def test_invalid_text_closes_the_connection_with_a_reason_code_and_nothing_is_stored(
    broker: BrokerProcess, client5: Callable[..., RawClient5], case: str
) -> None:
    before = log_range(broker.port, "report/text")["high_watermark"]
    client = client5("text")
    client.send(BROKEN[case])
    ((first, body),) = client.expect_closed()
    assert packets5.parse_disconnect(first, body)[0] in (0x81, 0x82, 0x90, 0x8F)
    assert log_range(broker.port, "report/text")["high_watermark"] == before
    late = client5("text-late")
    late.subscribe(("report/text/#", 0))
    assert late.waiting_messages() == []


@pytest.mark.parametrize(
    "data",
    [packets5.subscribe(0, ("a", 0)), packets5.publish("a", b"x", qos=1), packets5.unsubscribe(0, "a")],
    ids=["SUBSCRIBE", "PUBLISH", "UNSUBSCRIBE"],
)
def test_packet_id_0_closes_the_connection_with_a_reason_code(client5: Callable[..., RawClient5], data: bytes) -> None:
    client = client5("zero")
    client.send(data)
    client.expect_disconnect(0x82)


def test_leading_wildcards_do_not_match_dollar_topics(client5: Callable[..., RawClient5]) -> None:
    client, publisher = client5("dollar"), client5("dollar-pub")
    client.subscribe(("#", option(0, retain_as_published=True)), ("+/#", 0), ("$share/g/#", 0))
    publisher.publish("$x/y", b"hidden", retain=True)
    assert publisher.publish("$SYS/broker/uptime", b"forged") == 0x87
    publisher.publish("report/dollar", b"seen")
    while (message := client.message()).payload != b"seen":
        assert not message.topic.startswith("$")
    assert [m for m in client.waiting_messages() if m.topic.startswith("$")] == []
    publisher.publish("$x/y", b"", retain=True)


def test_a_qos_2_publish_repeated_before_pubrel_is_delivered_once(
    broker: BrokerProcess, client5: Callable[..., RawClient5]
) -> None:
    subscriber, client = client5("once-sub"), client5("once-pub")
    subscriber.subscribe(("report/once", 2))
    before = log_range(broker.port, "report/once")["high_watermark"]
    client.send(packets5.publish("report/once", b"x", qos=2, packet_id=5))
    for _ in range(4):
        client.send(packets5.publish("report/once", b"x", qos=2, packet_id=5, dup=True))
    client.send("62020005")
    client.expect_bytes("50020005" * 5 + "70020005")
    assert subscriber.message().payload == b"x"
    assert subscriber.waiting_messages() == []
    assert log_range(broker.port, "report/once")["high_watermark"] == before + 1
    client.send(packets5.publish("report/once", b"y", qos=2, packet_id=5) + bytes.fromhex("62020005"))
    client.expect_bytes("5002000570020005")
    assert subscriber.message().payload == b"y"


def test_acknowledgements_of_unknown_packet_ids_are_answered_and_have_no_effect(
    client5: Callable[..., RawClient5],
) -> None:
    client = client5("unknown")
    client.send(packets5.ack(0x40, 9, 0x10) + packets5.ack(0x50, 9) + packets5.ack(0x62, 9, 0x92) + packets.PINGREQ)
    client.expect_in_any_order("62020009", "70020009", "d000")


@pytest.mark.parametrize("rounds", [100 if THOROUGH else 30])
def test_the_will_of_a_client_that_is_taken_over_comes_before_its_new_messages(
    client5: Callable[..., RawClient5], rounds: int
) -> None:
    watcher = client5("will-watch")
    watcher.subscribe(("report/will", 0))
    settings = {"will": ("report/will", b"off", 0, True), "clean_start": False, **EXPIRY}
    current = client5("will", **settings)
    for number in range(rounds):
        cut = number % 2
        if cut:
            current.reset()
        newcomer = client5("will", **settings)
        newcomer.send(packets5.publish("report/will", b"on", retain=True))
        assert [message.payload for message in watcher.messages(2)] == [b"off", b"on"], f"round {number}"
        if not cut:
            current.expect_disconnect(0x8E)
        current = newcomer
    late = client5("will-late")
    late.subscribe(("report/will", 0))
    assert late.message().payload == b"on"
    current.leave(session_expiry_interval=0)
    assert watcher.waiting_messages() == []


def test_a_reconnect_within_the_delay_deletes_the_will(client5: Callable[..., RawClient5]) -> None:
    watcher = client5("delayed-watch")
    watcher.subscribe(("report/delayed", 0))
    properties = {"will_delay_interval": 2}
    for _ in range(3):
        client5(
            "delayed",
            clean_start=False,
            will=("report/delayed", b"back", 0, False),
            will_properties=properties,
            **EXPIRY,
        ).close()
        assert client5("delayed", clean_start=False, **EXPIRY).session_present
    start = time.monotonic()
    client5("expired", will=("report/delayed", b"off", 0, False), will_properties=properties, **EXPIRY).close()
    assert watcher.message().payload == b"off"
    assert time.monotonic() - start >= 1.95


def test_a_session_can_be_taken_over_from_a_connection_that_does_not_read(
    broker: BrokerProcess, client5: Callable[..., RawClient5]
) -> None:
    stuck = RawClient5(broker.port, receive_buffer=4096)
    stuck.login("stuck", **EXPIRY)
    stuck.subscribe(("report/stuck/#", 1))
    publish_all(broker.port, "report/stuck/x", [bytes(100_000)] * 100)
    stopwatch = broker.stopwatch()
    second = client5("stuck", clean_start=False, **EXPIRY)
    assert second.session_present
    third = client5("stuck", clean_start=False, **EXPIRY)
    stuck.reset()
    assert third.session_present
    assert stopwatch.seconds() < 8
    second.expect_disconnect(0x8E)
    assert len(third.messages(100)) == 100
    third.leave(session_expiry_interval=0)


def test_each_connection_starts_with_its_full_receive_maximum(client5: Callable[..., RawClient5]) -> None:
    first = client5("quota", **EXPIRY, receive_maximum=1)
    first.auto_ack = False
    first.subscribe(("report/quota", 1))
    publisher = client5("quota-pub")
    publisher.publish("report/quota", b"m0")
    assert first.message().payload == b"m0"
    first.close()
    for number in range(1, 5):
        publisher.publish("report/quota", b"m%d" % number)
    back = client5("quota", clean_start=False, **EXPIRY, receive_maximum=4)
    got = back.messages(5)
    assert [(m.payload, m.dup) for m in got] == [(b"m0", True), *((b"m%d" % n, False) for n in range(1, 5))]
    back.leave(session_expiry_interval=0)


def test_a_receive_maximum_below_the_number_of_unacknowledged_messages_is_respected(
    client5: Callable[..., RawClient5],
) -> None:
    first = client5("lowered", **EXPIRY)
    first.auto_ack = False
    first.subscribe(("report/lowered", 1))
    publisher = client5("lowered-pub")
    for number in range(20):
        publisher.publish("report/lowered", b"%d" % number)
    sent = first.messages(20)
    first.close()
    back = client5("lowered", clean_start=False, **EXPIRY, receive_maximum=3)
    back.auto_ack = False
    for message in sent:
        waiting = back.messages(1)[0]
        assert (waiting.packet_id, waiting.payload, waiting.dup) == (message.packet_id, message.payload, True)
        back.send(packets5.ack(0x40, waiting.packet_id))
    assert back.waiting_messages() == []
    back.leave(session_expiry_interval=0)


def test_one_copy_carries_its_own_identifiers_live_missed_and_retained(
    client5: Callable[..., RawClient5],
) -> None:
    other = client5("overlap-other")
    other.subscribe(("report/overlap/1", 1), subscription_identifier=1)
    client, publisher = client5("overlap", **EXPIRY), client5("overlap-pub")
    client.subscribe(("report/overlap/#", 0), subscription_identifier=2)
    client.subscribe(("report/overlap/1", 1), subscription_identifier=3)
    publisher.publish("report/overlap/1", b"live", retain=True)
    live = client.message()
    assert (live.payload, live.qos, live.identifiers) == (b"live", 1, [2, 3])
    assert client.waiting_messages() == []
    assert other.message().identifiers == [1]
    client.close()
    publisher.publish("report/overlap/1", b"missed")
    back = client5("overlap", clean_start=False, **EXPIRY)
    assert back.session_present
    missed = back.message()
    assert (missed.payload, missed.qos, missed.identifiers) == (b"missed", 1, [2, 3])
    back.subscribe(("report/overlap/1", 1), subscription_identifier=4)
    kept = back.message()
    assert (kept.payload, kept.retain, kept.identifiers) == (b"live", True, [4])
    back.subscribe(("$replay/-2/report/overlap/#", 1), subscription_identifier=5)
    assert [(m.payload, m.identifiers) for m in back.messages(2)] == [(b"live", [5]), (b"missed", [5])]
    assert back.waiting_messages() == []
    back.leave(session_expiry_interval=0)
    publisher.publish("report/overlap/1", b"", retain=True)


def test_messages_above_the_maximum_packet_size_are_skipped(client5: Callable[..., RawClient5]) -> None:
    client5("big", **EXPIRY, maximum_packet_size=100).send(packets5.subscribe(1, ("big", 1)))
    publisher = client5("big-pub")
    wait_until(lambda: publisher.publish("big", b"0123456789") == 0, what="the subscription")
    client5("big", clean_start=False, **EXPIRY, maximum_packet_size=100).close()
    head = 1 + 1 + 2 + len("big") + 2 + 1
    for size in (10, 5000, 20, 100 - head, 101 - head, 30):
        publisher.publish("big", bytes(size))
    back = client5("big", clean_start=False, **EXPIRY, maximum_packet_size=100)
    back.ping()
    sizes = [message.size for message in back.messages(4)]
    while sizes[0] != 10 + head or sizes.count(10 + head) > 1:  # skip the messages that only tested the subscription
        sizes = [*sizes[1:], back.message().size]
    assert sizes == [10 + head, 20 + head, 100, 30 + head]
    for size in (101 - head, 100 - head, 40):
        publisher.publish("big", bytes(size))
    assert [message.size for message in back.messages(2)] == [100, 40 + head]
    back.leave(session_expiry_interval=0)


@pytest.mark.parametrize("expiry", [0, 300])
def test_unacknowledged_messages_of_a_group_member_that_leaves_are_not_lost(broker: BrokerProcess, expiry: int) -> None:
    filters = (f"$share/g{expiry}/report/group/{expiry}", 1)
    members = [
        RawClient5.connected(broker.port, f"group-{name}-{expiry}", session_expiry_interval=expiry) for name in "abc"
    ]
    for member in members:
        member.subscribe(filters)
    leaver = members[1]
    leaver.auto_ack = False
    publish_all(broker.port, f"report/group/{expiry}", [b"%d" % number for number in range(300)])
    held = leaver.messages(1)
    leaver.close()
    seen: set[bytes] = set()

    def take() -> int:
        for member in (members[0], members[2]):
            seen.update(message.payload for message in member.waiting_messages())
        return len(seen)

    if expiry:
        back = RawClient5.connected(broker.port, f"group-b-{expiry}", clean_start=False, session_expiry_interval=expiry)
        assert back.session_present
        wait_until(lambda: (seen.update(m.payload for m in back.waiting_messages()), take())[1] == 300)
        assert held[0].payload in seen
    else:
        wait_until(lambda: take() == 300, what="every message")
    for member in (members[0], members[2]):
        member.leave(session_expiry_interval=0) if expiry else member.leave()


@pytest.mark.parametrize("rounds", [100 if THOROUGH else 30])
def test_a_retained_message_never_follows_a_newer_live_one(
    broker: BrokerProcess, client5: Callable[..., RawClient5], rounds: int
) -> None:
    stop = threading.Event()
    last = [0]

    def count_up() -> None:
        with RawClient5.connected(broker.port, "r31v5-pub") as publisher:
            while not stop.is_set():
                publisher.publish("report/newest", b"%d" % (last[0] + 1), retain=True, qos=last[0] % 3)
                last[0] += 1

    thread = threading.Thread(target=count_up)
    thread.start()
    try:
        wait_until(lambda: last[0] > 0)
        for number in range(rounds):
            client = client5(f"r31v5-{number}", session_expiry_interval=number % 2)
            client.subscribe(("report/newest", option(number % 3)))
            got = client.messages(15)
            client.close()
            retained = [index for index, message in enumerate(got) if message.retain]
            assert len(retained) <= 1
            for qos in range(3):
                values = [int(message.payload) for message in got if message.qos == qos]
                assert values == sorted(values)
            if retained:
                assert int(got[retained[0]].payload) <= min(
                    (int(m.payload) for m in got[retained[0] + 1 :]), default=10**9
                )
    finally:
        stop.set()
        thread.join()
    late = client5("r31v5-end")
    late.subscribe(("report/newest", 0))
    assert int(late.message().payload) == last[0]


def test_a_subscriber_that_stops_reading_does_not_delay_others(own_broker: BrokerProcess) -> None:
    own_broker.start()
    count = 100_000 if THOROUGH else 20_000
    payload = bytes(1000)
    stuck = RawClient5(own_broker.port, receive_buffer=4096)
    stuck.login("stuck", **EXPIRY, topic_alias_maximum=5)
    stuck.subscribe(("slow/#", 1), subscription_identifier=9)
    reader = RawClient5.connected(own_broker.port, "reads", topic_alias_maximum=5)
    reader.subscribe(("slow/#", 0))
    received = [0]

    def read() -> None:
        while received[0] < count:
            received[0] += len(reader.messages(1000))

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    publish_all(own_broker.port, "slow/x", [payload] * count)
    thread.join(PATIENCE_S)
    assert received[0] == count
    stuck.reset()
    back = RawClient5.connected(own_broker.port, "stuck", clean_start=False, **EXPIRY)
    assert back.session_present
    got = back.messages(count)
    assert {(m.topic, *m.identifiers, len(m.payload)) for m in got} == {("slow/x", 9, 1000)}


def test_unacknowledged_messages_do_not_hold_up_retention(tmp_path_factory: pytest.TempPathFactory) -> None:
    topics = [{"topic": "trimmed/#", "log": "trimmed", "retention_bytes": "256KiB", "segment_bytes": "64KiB"}]
    storage = {"checkpoint_interval": "500ms", "reaper_interval": "500ms"}
    with BrokerProcess(tmp_path_factory.mktemp("trimmed"), topics=topics, storage=storage) as broker:
        client = RawClient5.connected(broker.port, "holds", **EXPIRY, receive_maximum=10)
        client.auto_ack = False
        client.subscribe(("trimmed/#", 1))
        number = 0

        def publish_more() -> int:
            nonlocal number
            publish_all(
                broker.port, "trimmed/x", [(b"%d " % n) + os.urandom(1000) for n in range(number, number + 200)]
            )
            number += 200
            return int(log_range(broker.port, "trimmed/x")["log_start_offset"])

        publish_more()
        held = client.messages(10)
        wait_until(lambda: publish_more() > 10, what="retention")
        client.close()
        back = RawClient5.connected(broker.port, "holds", clean_start=False, **EXPIRY, receive_maximum=10)
        assert back.session_present
        assert [message.payload for message in back.messages(10)] == [message.payload for message in held]  # copies
        publish_all(broker.port, "trimmed/x", [b"-1 end"])
        numbers: list[int] = []
        while not numbers or numbers[-1] != -1:
            numbers.append(int(back.message().payload.split()[0]))
        # Retention may also overtake a client that reads slowly.
        assert numbers[:-1] == sorted(set(numbers[:-1]))
        assert numbers[0] >= 10


def test_500_filters_get_500_reason_codes_in_order(client5: Callable[..., RawClient5]) -> None:
    client = client5("many")
    good = [(f"report/many/{number}", number % 3) for number in range(500)]
    assert client.subscribe(*good) == [qos for _, qos in good]
    with_bad = [*good[:249], ("$replay/never/x", 0), *good[250:]]
    assert client.subscribe(*with_bad) == [qos for _, qos in good[:249]] + [0x8F] + [qos for _, qos in good[250:]]
    client.send(packets5.subscribe(9, ("a/#/b", 0)))
    client.expect_disconnect(0x8F)  # Highway closes the connection after an invalid filter


def test_connect_subscribe_and_publish_may_arrive_together(broker: BrokerProcess) -> None:
    with RawClient5(broker.port) as client:
        client.send(
            packets5.connect("many-segment", **EXPIRY)
            + packets5.subscribe(1, ("report/many/seg", 1))
            + packets5.publish("report/many/seg", b"now", qos=1, packet_id=2)
        )
        seen = [client.read_packet() for _ in range(4)]
        kinds = [found[0] & 0xF0 for found in seen if found is not None]
        assert kinds[:2] == [0x20, 0x90]
        assert set(kinds[2:]) == {PUBLISH, 0x40}
        client.leave(session_expiry_interval=0)


@pytest.mark.parametrize("slashes", [201, 65_535])
def test_topic_names_of_many_levels_are_refused_at_once_with_a_reason_code(
    broker: BrokerProcess, client5: Callable[..., RawClient5], slashes: int
) -> None:
    bystander = RawClient.connected(broker.port, "bystander5")
    name = "/" * slashes
    for data in (packets5.subscribe(4, (name, 0)), packets5.publish(name, b"x", qos=1, packet_id=4)):
        client = client5("deep5")
        client.send(data)
        client.expect_disconnect(0x81)
        assert broker.timed(bystander.ping) < 3  # with quadratic costs, the broker would be busy for minutes
