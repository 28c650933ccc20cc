"""A large message is in memory once, and arrives whole and in order, whatever its receivers do."""

import os
import select
import socket

import pytest

from highway.broker import large_payloads
from highway.mqtt.packet_groups import start_of_payload
from tests.broker.harness import BrokerHarness
from tests.broker.resuming import subscribe_and_sleep, wake
from tests.harness import packets, packets5
from tests.harness.raw_client import PUBACK

IMAGES = [os.urandom(1_000_000), os.urandom(900_000)]
DEVICES = 40

with_each_listener = pytest.mark.parametrize("listener", ["local", "secure"])


def device(dial, listener, name, topic_filter=None, *, clean=True):
    client = dial(listener, receive_buffer=32_768)
    client.login(name, clean=clean)
    if topic_filter:
        client.subscribe((topic_filter, 1))
    return client


def wait_for_first_bytes(client):
    assert select.select([client.socket], [], [], client.timeout)[0]


@pytest.mark.sampled
@pytest.mark.slow
@with_each_listener
@pytest.mark.parametrize("kind", ["live", "missed", "resent", "retained"])
def test_devices_that_do_not_read_share_one_copy(broker, dial, listener, kind):
    topic, office = f"firmware/{listener}/{kind}", device(dial, "local", "office")
    names = [f"{listener}-{kind}-{number}" for number in range(DEVICES)]
    is_retained = kind == "retained"
    devices = [] if is_retained else [device(dial, listener, name, f"{topic}/#", clean=False) for name in names]
    if kind == "missed":
        for client in devices:
            client.disconnect()
    before = broker.rss_bytes()
    for number, image in enumerate(IMAGES):
        office.publish(f"{topic}/{number}", image, retain=is_retained)
    if kind != "live":
        devices = [device(dial, listener, name, f"{topic}/#" * is_retained, clean=is_retained) for name in names]
    for client in devices:
        wait_for_first_bytes(client)
    assert broker.rss_bytes() - before < DEVICES * 600_000
    for client in reversed(devices):
        assert [message.payload for message in client.messages(2)] == IMAGES


@pytest.mark.slow
@with_each_listener
@pytest.mark.parametrize("end", ["nothing", "takeover"])
def test_later_packets_and_the_close_follow_the_whole_message(dial, listener, end):
    slow, office = device(dial, listener, "slow", "image"), device(dial, "local", "office", "reading")
    office.publish("image", IMAGES[0])
    slow.send(packets.publish("reading", b"1", qos=1, packet_id=1))
    office.message()
    if end == "takeover":
        device(dial, "local", "slow")
    assert slow.read_packet()[1].endswith(IMAGES[0])
    slow.expect(PUBACK)
    if end == "takeover":
        slow.expect_closed(within=4)


def test_a_client_that_has_shut_down_its_sending_side_gets_the_whole_message(dial):
    slow, office = device(dial, "local", "slow", "image"), device(dial, "local", "office")
    office.publish("image", IMAGES[0])
    slow.socket.shutdown(socket.SHUT_WR)
    office.ping()
    assert slow.read_packet()[1].endswith(IMAGES[0])


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["settle", "restart"])
def test_readers_with_a_full_window_share_the_message_that_they_wait_for(tmp_path, stop):
    harness = BrokerHarness(tmp_path)
    for name in "abc":
        subscribe_and_sleep(harness, "firmware", name=name)
    for payload in (b"prepare", IMAGES[0]):
        harness.connect("office").send(packets.publish("firmware", payload, qos=1, packet_id=1))
    getattr(harness, stop)()
    devices = [wake(harness, name, receive_maximum=1) for name in "abc"]
    waiting = [cursor.found.entries[-1][2][-1] for cursor in harness.broker.logs.feeds["other"].cursors]
    assert waiting[0] is waiting[1] is waiting[2]
    assert [client.drain()[1].payload for client in devices] == [IMAGES[0]] * 3
    assert not harness.broker.core.large_payloads._by_checksum


def test_payloads_with_the_same_checksum_stay_distinct(monkeypatch):
    monkeypatch.setattr(large_payloads, "crc32c", lambda *_, **__: 0)
    payloads = large_payloads.LargePayloads()
    first = payloads.share(b"head one", 5)
    assert payloads.share(b"one") is first
    assert payloads.share(b"two").data == b"two"


@pytest.mark.parametrize("qos", [0, 1])
def test_the_shared_part_of_a_packet_is_its_payload(qos):
    old = packets.publish("t/1", IMAGES[0], qos=qos, packet_id=7)
    new = packets5.publish("t/1", IMAGES[0], qos=qos, packet_id=7, content_type="x" * 200)
    assert old[start_of_payload(old, has_properties=False) :] == IMAGES[0]
    assert new[start_of_payload(new, has_properties=True) :] == IMAGES[0]
