"""Which messages become commands, and when a mailbox refuses one."""

import pytest

from highway.broker.full_stores import StoreLimit, full_stores
from highway.broker.mailboxes.mailboxes import Mailboxes
from highway.broker.mailboxes.outcomes import AT_ONCE
from highway.errors import DiskFullError
from highway.mqtt import ReasonCode
from highway.storage import Durability
from tests.broker import bundles
from tests.broker.mailboxes.mailbox_site import Site, got
from tests.harness import packets, packets5

FULL = ReasonCode.QUOTA_EXCEEDED


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_a_command_waits_for_a_device_that_has_never_connected_and_counts_as_having_a_subscriber(site):
    assert site.send("cmd/d1/vent", "open", "close") == [0, 0]
    site.kill()
    assert got(site.wake("d1")) == ["open", "close"]
    assert got(site.wake("d1")) == []
    assert site.outcomes() == [("open", "acknowledged"), ("close", "acknowledged")]


def test_retained_messages_and_those_of_the_device_are_no_commands(site):
    site.send("cmd/d1/mode", "eco", retain=True)
    site.connect("d1").send(packets.publish("cmd/d1/state", b"on"))
    site.connect5("d1", will=("cmd/d1/state", b"gone", 1, False)).drop()
    site.connect5("controller", will=("cmd/d1/vent", b"stop", 1, False)).drop()
    assert site.waiting() == ["stop"]


@pytest.mark.parametrize("has_expiry", [False, True])
def test_a_reply_that_repeats_the_properties_of_its_command_is_no_command(site, has_expiry):
    app = site.wake("app", "cmd/d1/reply")
    site.send("cmd/d1/vent", "open")
    device = site.wake("d1", "cmd/d1/vent")
    echoed = {"user_property": device.message().all("user_property")}
    echoed |= {"message_expiry_interval": 9} if has_expiry else {}
    device.send(packets5.publish("cmd/d1/reply", b"done", **echoed))
    reply = app.message()
    assert (reply.payload, reply.all("user_property")) == (b"done", echoed["user_property"])


def test_a_reply_on_a_topic_without_a_mailbox_is_not_taken_for_its_waiting_command(site):
    app = site.wake("app", "replies/app/#")
    site.send("cmd/d1/vent", "open")
    device = site.wake("d1")
    device.send(packets5.publish("replies/app/d1", b"done", user_property=device.message().all("user_property")))
    assert got(app) == ["done"]


def test_the_address_of_a_command_is_looked_up_once(site, monkeypatch):
    device, asked, address_of = site.wake("d1"), [], Mailboxes.address_of
    monkeypatch.setattr(Mailboxes, "address_of", lambda self, name: asked.append(name) or address_of(self, name))
    site.send("cmd/d1/vent", "open")
    assert (got(device), asked) == (["open"], [b"cmd/d1/vent"])


@pytest.mark.parametrize("dup", [False, True])
def test_a_repeated_qos_2_message_is_one_command(site, dup):
    sender = site.connect("sender").send(packets.publish("cmd/d1/vent", b"open", qos=2, packet_id=1))
    sender.send(packets.publish("cmd/d1/vent", b"open", qos=2, packet_id=1, dup=dup))
    assert got(site.wake("d1")) == ["open"]


def test_a_command_whose_append_fails_is_neither_acknowledged_nor_sent(site, request):
    request.getfixturevalue("first_append_fails")
    assert site.send("cmd/d1/vent", "lost") == []
    site.send("cmd/d1/vent", "again")
    assert got(site.wake("d1")) == ["again"]


def test_a_command_is_sent_only_once_it_is_as_durable_as_its_log_demands(site):
    device = site.wake("d1")
    site.connect("sender").feed(packets.publish("cmd/d1/vent", b"open", qos=1, packet_id=1))
    site.scheduler.run()
    assert device.messages() == []
    site.settle()
    assert got(device) == ["open"]


@pytest.mark.slow
def test_one_mailbox_gets_at_most_half_and_the_last_tenth_is_for_connected_devices(tmp_path):
    site = Site(tmp_path, max_mailbox_bytes=100_000)
    accepted = site.send("cmd/dead/x", *map(str, range(100))).count(0)
    assert 40_000 < site.mailboxes.table.size <= 45_000
    assert [store.limit for store in full_stores(site.broker.core)] == [StoreLimit.MAILBOX_BYTES]
    assert site.send("cmd/other/x", "x" * 30_000, "small") == [FULL, 0]
    codes = [code for number in range(100) for code in site.send(f"cmd/d{number}/x", "x")]
    assert (codes[0], codes[-1]) == (0, FULL)
    assert site.mailboxes.table.size <= 90_000

    online = site.wake("online")
    assert (site.send("cmd/online/x", "now"), got(online)) == ([0], ["now"])
    assert got(site.wake("dead")) == list(map(str, range(accepted)))


def test_a_full_mailbox_acknowledges_the_resend_of_a_command_that_it_has(tmp_path):
    site = Site(tmp_path, max_mailbox_bytes=2000)
    codes = [
        site.send("cmd/d1/x", "x", user_property=[("highway-producer", "p"), ("highway-sequence", sequence)])
        for sequence in "121"
    ]
    assert codes == [[0], [FULL], [0]]
    assert got(site.wake("d1")) == ["x"]
    assert site.send("cmd/d1/x", "y", user_property=[("highway-producer", "p"), ("highway-sequence", "2")]) == [0]
    assert site.waiting() == ["y"]


def test_a_full_mailbox_holds_up_no_other_topic_of_a_bundle(tmp_path):
    site = Site(tmp_path, max_mailbox_bytes=10_000)
    gateway = site.connect5("gateway", user_property=[("bridge", "2"), ("bridge", "3")])
    topics = [b"cmd/many/x", b"cmd/many/y"] * 5 + [b"cmd/few/x", b"readings"]
    gateway.send(bundles.bundle_of([b"%d" % number for number in range(12)], topics=topics))
    assert (site.waiting(), bundles.stored(site, "other")) == ([*"012345", "10"], [b"11"])


def test_a_backlog_larger_than_its_mailbox_arrives_in_parts_and_nothing_in_flight_overtakes_it(tmp_path):
    site = Site(tmp_path, max_mailbox_bytes=10_000)
    gateway, payloads = (
        site.connect5("gateway", user_property=[("bridge", "2"), ("bridge", "3")]),
        [b"%d" % n for n in range(10)],
    )
    gateway.send(bundles.bundle_of(payloads[:8], topic=b"cmd/d1/x"))
    device = site.wake("d1")
    assert got(device) == list("012345")
    gateway.send(bundles.bundle_of(payloads[8:9], first=8, topic=b"cmd/d1/x"))
    identity = [("producer", "gateway"), ("sequence", "9")]
    gateway.send(packets5.publish("cmd/d1/x", payloads[9], qos=1, packet_id=2, user_property=identity))
    assert ([ack.reason_code for ack in gateway.acks()], got(device)) == ([FULL] * 3, [])
    gateway.send(bundles.bundle_of(payloads[6:], first=6, topic=b"cmd/d1/x"))
    assert got(device) == list("6789")


def commands(topic, count, qos=1):
    return b"".join(packets.publish(topic, b"%d" % n, qos=qos, packet_id=n % 60_000 + 1) for n in range(count))


@pytest.mark.parametrize("durability", [Durability.BALANCED, Durability.SAFE])
def test_a_close_for_a_full_mailbox_follows_the_earlier_acknowledgements_and_names_the_key(
    tmp_path, caplog, durability
):
    site = Site(tmp_path, durability=durability, max_mailbox_bytes=10_000)
    sender = site.connect("sender").send(commands("cmd/dead/x", 10))
    assert sender.link.closed
    assert len(sender.take()[1:]) == len(site.waiting()) == 6
    assert "`mailbox_full: drop`" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_with_drop_a_full_mailbox_stops_no_command_for_another_device(tmp_path, caplog, qos):
    site = Site(tmp_path, max_mailbox_bytes=10_000)
    site.use(mailbox_drops=True)
    last = packets.publish("cmd/d1/x", b"open", qos=qos, packet_id=99)
    sender = site.connect("sender").send(commands("cmd/dead/x", 8, qos) + last)
    assert (sender.link.closed, len(sender.take()[1:])) == (False, 9 if qos else 0)
    assert "acknowledged and dropped: the mailbox of the client id 'dead' is full" in caplog.text
    assert [store.limit for store in full_stores(site.broker.core)] == [StoreLimit.MAILBOX_BYTES]
    site.kill()
    assert site.outcomes() == [("6", "refused"), ("7", "refused")]
    assert (got(site.wake("d1")), got(site.wake("dead"))) == (["open"], list("012345"))


def test_a_dropped_command_does_not_reach_a_persistent_session_from_the_log(tmp_path):
    site = Site(tmp_path, max_mailbox_bytes=10_000)
    site.use(mailbox_drops=True)
    site.wake("d1", persistent=True).drop()
    site.connect("sender").send(commands("cmd/d1/x", 8))
    assert got(site.wake("d1", persistent=True)) == list("012345")


def test_with_drop_an_error_code_is_still_sent_and_a_full_store_still_closes(tmp_path):
    site = Site(tmp_path, max_mailbox_bytes=10_000)
    site.use(mailbox_drops=True)
    assert site.send("cmd/dead/x", *"0123456") == [0] * 6 + [FULL]
    sender = site.connect("sender").send(b"".join(commands(f"cmd/d{number}/x", 1) for number in range(20)))
    assert (sender.link.closed, site.outcomes()) == (True, [])


@pytest.mark.slow
def test_a_flood_of_dropped_commands_does_not_pile_up_in_memory(tmp_path):
    site = Site(tmp_path, max_mailbox_bytes=10_000)
    site.use(mailbox_drops=True)
    site.connect("sender").feed(commands("cmd/dead/x", 4 * AT_ONCE))
    site.scheduler.turn()
    assert (site.mailboxes.outcomes.unstored, site.mailboxes.outcomes.counts) == ({}, {"refused": 4 * AT_ONCE - 6})


def test_a_will_waits_for_its_full_mailbox_and_hides_no_full_disk(tmp_path, caplog):
    site = Site(tmp_path, max_mailbox_bytes=2000)
    assert site.send("cmd/d1/x", "x") == [0]
    site.unsettled(packets.connect("remote", will=("cmd/d1/x", b"stop", 1, False))).send(b"").drop()
    door = site.unsettled(packets.connect("door", will=("door", b"gone", 1, False))).send(b"")
    site.storage._committer.refuse(DiskFullError("no space"))
    door.drop()
    site.storage._committer.resume()
    site.advance(10)
    waits = [line for line in caplog.messages if line.startswith("will could not be stored")]
    assert ["not writable" in line for line in waits] == [False, True]

    device = site.wake("d1")
    assert got(device) == ["x"]
    site.advance(10)
    assert got(device) == ["stop"]
