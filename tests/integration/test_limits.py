"""Rate and size limits of the real broker: a client above its rate waits, and other clients are not affected."""

import re
import resource
import socket
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import packets, packets5
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request
from tests.harness.raw_client import RawClient


@pytest.fixture
def start(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., BrokerProcess]]:
    """Return a function that starts a broker with the given limits."""
    started: list[BrokerProcess] = []

    def start(**limits: Any) -> BrokerProcess:
        broker = BrokerProcess(tmp_path_factory.mktemp("broker"), limits=limits)
        started.append(broker)
        return broker.start()

    yield start
    for broker in started:
        assert broker.lines("Traceback") == []
        broker.stop()


def pings_s(broker: BrokerProcess, client: RawClient, until: threading.Thread) -> list[float]:
    """Ping until a thread ends; return the response times."""
    took = [broker.timed(client.ping)]
    while until.is_alive():
        took.append(broker.timed(client.ping))
        until.join(0.02)
    return took


def times_limited(broker: BrokerProcess, limit: str) -> float:
    """Return how often a limit was applied."""
    text = request(broker.data / "admin.sock", "/metrics").body.decode()
    (value,) = re.findall(rf'^highway_limited_total{{limit="{limit}"}} (\S+)$', text, re.MULTILINE)
    return float(value)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("limits", "size", "seconds"),
    [({"publish_rate": "400/s"}, 1, 1.0), ({"publish_bytes": "400KiB/s"}, 1000, 1.0), ({}, 1, 0.0)],
)
@pytest.mark.parametrize("qos", [0, 1])
def test_a_client_above_its_rate_waits_and_loses_no_messages(
    start: Callable[..., BrokerProcess], limits: dict[str, str], size: int, seconds: float, qos: int
) -> None:
    broker = start(**limits)
    count = 800
    with broker.client("reader") as reader, broker.client("quick") as quick, broker.client("steady") as steady:
        reader.subscribe(("t", 0))
        wanted = [b"%0*d" % (size, number) for number in range(count)]
        flood = b"".join(
            packets.publish("t", payload, qos=qos, packet_id=number + 1) for number, payload in enumerate(wanted)
        )
        begin, stopwatch = time.monotonic(), broker.stopwatch()

        def send() -> None:
            quick.send(flood)
            for _ in range(2):  # the first answer may still have belonged to the read that exceeded the rate
                quick.ping()

        sender = threading.Thread(target=send)
        sender.start()
        pings = pings_s(broker, steady, sender)
        assert time.monotonic() - begin >= seconds * 0.8
        assert stopwatch.seconds() < seconds + 5
        assert [message.payload for message in reader.messages(count)] == wanted
    assert statistics.median(pings) < 0.1
    assert max(pings) < 1.5
    if limits:
        broker.wait_for_line("is reached client=quick")
    assert bool(broker.lines(f"limits.{next(iter(limits), 'x')} is reached client=quick")) is bool(limits)


def test_a_reconnect_does_not_reset_the_rate_limit(start: Callable[..., BrokerProcess]) -> None:
    broker = start(publish_rate="100/s")
    flood = b"".join(packets.publish("t", b"x", qos=1, packet_id=number + 1) for number in range(400))
    begin = time.monotonic()
    with broker.client("quick", clean=False) as quick:
        quick.send(flood)
        for _ in range(400):
            quick.expect(0x40)
    with broker.client("quick", clean=False) as quick:
        quick.send(packets.publish("t", b"x", qos=1, packet_id=1))
        quick.expect(0x40)
        quick.ping()
    assert time.monotonic() - begin > 2.5


def test_messages_sent_together_with_the_connect_count_towards_the_rate(start: Callable[..., BrokerProcess]) -> None:
    broker = start(publish_rate="100/s")
    flood = b"".join(packets.publish("t", b"x", qos=1, packet_id=number + 1) for number in range(300))
    begin = time.monotonic()
    quick = RawClient(broker.port)
    quick.send(packets.connect("quick", clean=False) + flood)
    quick.expect(0x20)
    for _ in range(300):
        quick.expect(0x40)
    quick.publish("t", b"x")  # makes the broker count the earlier messages
    quick.ping()
    assert time.monotonic() - begin > 1.5


def test_only_new_topics_count_towards_their_rate(start: Callable[..., BrokerProcess]) -> None:
    broker = start(new_topics="100/s")
    with broker.client("gateway") as gateway, broker.client("other") as other:
        bitten = []
        for _ in range(2):
            gateway.send(b"".join(packets.publish(f"t/{number}", b"x") for number in range(150)))
            gateway.ping()
            other.subscribe(("x/+/+", 0))  # clears the route cache, but known topics stay known
            gateway.send(b"".join(packets.publish(f"t/{number}", b"x") for number in range(150)))
            gateway.ping()
            bitten.append(times_limited(broker, "new_topics"))
        assert bitten[0] == bitten[1]
        begin = time.monotonic()
        gateway.send(b"".join(packets.publish(f"u/{number}", b"x") for number in range(200)) + packets.PINGREQ)
        gateway.ping()
        gateway.send(packets.publish("v", b"x") + packets.PINGREQ)
        gateway.ping()
        gateway.ping()
    assert time.monotonic() - begin > 0.5
    broker.wait_for_line("limits.new_topics is reached client=gateway")


def test_a_connect_above_its_size_limit_is_refused_by_its_announced_length(start: Callable[..., BrokerProcess]) -> None:
    broker = start(max_connect_packet="1KiB")
    before = broker.rss_bytes()
    for head in ("10ffffff7f", "1081" + "10", "10fd8008"):  # announce 256 MiB, 2 KiB and 128 KiB
        with RawClient(broker.port) as client:
            client.send(head)
            client.expect_closed()
    with RawClient(broker.port) as client:
        client.send(packets5.connect("c", username="u" * 1000))
        client.expect(0x20)
    assert broker.rss_bytes() - before < 8 * 1024 * 1024


def test_an_address_that_connects_too_often_waits_without_affecting_others(start: Callable[..., BrokerProcess]) -> None:
    broker = start(connect_rate_per_address="10/s")
    begin, stopwatch = time.monotonic(), broker.stopwatch()
    for number, client in enumerate([RawClient(broker.port) for _ in range(30)]):
        client.login(f"c{number}")
    assert time.monotonic() - begin > 1.5
    assert stopwatch.seconds() < 10
    bitten = times_limited(broker, "connect_rate_per_address")
    assert bitten > 0
    with socket.create_connection(("127.0.0.1", broker.port), source_address=("127.0.0.2", 0)) as other:
        other.sendall(packets.connect("other"))
        assert other.recv(4) == b"\x20\x02\0\0"
    assert times_limited(broker, "connect_rate_per_address") == bitten
    broker.wait_for_line("limits.connect_rate_per_address is reached peer=127.0.0.1")


def test_two_clients_with_one_id_do_not_take_over_the_session_forever(start: Callable[..., BrokerProcess]) -> None:
    broker = start(reconnect_rate="10/h", connect_timeout="1s")
    with broker.client("steady") as steady:
        answered = 0
        for _ in range(12):
            twin = RawClient(broker.port)
            twin.send(packets.connect("twin", clean=False))
            found = twin.read_packet()  # None after the CONNECT timeout
            answered += found is not None
            steady.ping()
        assert answered == 10
        broker.wait_for_line("connect delayed")
        assert len(broker.lines("connect delayed")) == 1
        assert len(broker.lines("taken over")) <= 2


def test_applied_limits_are_counted_in_a_metric(start: Callable[..., BrokerProcess]) -> None:
    broker = start(max_subscriptions=1, max_sessions=2)
    with broker.client("c", clean=False) as client, broker.client("d", clean=False):
        assert client.subscribe(("a", 0), ("b", 0), ("c", 0)) == [0, 0x80, 0x80]
        refused = RawClient(broker.port)
        refused.send(packets.connect("e", clean=False))
        refused.expect_bytes("20020003")
    text = request(broker.data / "admin.sock", "/metrics").body.decode()
    assert 'highway_limited_total{limit="max_subscriptions"} 2.0' in text
    assert 'highway_limited_total{limit="max_sessions"} 1.0' in text
    assert 'highway_limited_total{limit="publish_rate"} 0.0' in text


def test_a_broker_without_free_descriptors_acknowledges_later(tmp_path: Path) -> None:
    """Each new journal file needs a descriptor."""
    topics = [{"topic": "#", "log": "all", "durability": "SAFE"}]
    with BrokerProcess(tmp_path, topics=topics, storage={"journal_file_bytes": "1MiB"}) as broker:
        payload = bytes(50_000)
        with broker.client("publisher") as publisher:
            publisher.send(packets.publish("a", payload, qos=1, packet_id=1))
            assert publisher.read_packet() is not None
            assert broker.process is not None
            limits = resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE)
            resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE, (10, limits[1]))
            for number in range(2, 80):
                publisher.send(packets.publish("a", payload, qos=1, packet_id=number))
            wait_until(lambda: broker.lines("Too many open files"), what="a shortage")
            resource.prlimit(broker.process.pid, resource.RLIMIT_NOFILE, limits)
            for number in range(2, 80):
                assert publisher.read_packet() == (0x40, number.to_bytes(2, "big"))
        assert not broker.lines("free some space")
        assert not broker.lines("Traceback")
