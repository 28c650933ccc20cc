"""Which messages cross a further bridge, in the situations that `topologies` doesn't generate."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest

from highway.bridge.handshake import Peer
from highway.bridge.messages import Producer
from highway.broker.extensions.bridge_properties import Trail
from highway.broker.extensions.via import NO_VIA, ThirdParty, Via
from highway.mqtt import V5, ConnackPacket, PublishPacket, encode_publish, publish_first_byte
from highway.mqtt.client import ClientProtocol
from tests.bridge.commands import in_loop
from tests.bridge.in_process import Fetching, forward, new_bridge, publish, settled
from tests.broker.bridged_messages import pairs_of
from tests.broker.harness import BrokerHarness
from tests.harness import packets5

LIKE_A_BRIDGE = packets5.option(1, no_local=True, retain_as_published=True)
THIRD_PARTY = Peer()


class Site(BrokerHarness):
    """A broker with a name of its own."""

    def __init__(self, folder, name):
        super().__init__(folder / name, name=name)

    async def link(self, other, *topics, **settings):
        """Return a new bridge to another site, or to a third party if `other` is an address."""
        address = other if isinstance(other, str) else f"{other.name}:1883"
        name = settings.pop("name", address.partition(":")[0])
        return await new_bridge(self, name, addresses=[address], topics=list(topics), start="stored", **settings)

    async def send(self, bridge, other):
        await forward(self, bridge, other, Peer(highway=other.name))

    async def fetch(self, bridge, other):
        connection = Fetching(self, bridge, other)
        await connection.begin()
        connection.end()

    async def send_to_third_party(self, bridge, peer=THIRD_PARTY):
        """Return the packets that a bridge sends to a third party."""
        written = []
        link = SimpleNamespace(version=V5, write=written.append)
        await settled(self, bridge._begin(link, peer))
        outbound = bridge._new_outbound(link, peer)
        (track,) = bridge.positions.logs.values()
        (reader,), records = track.ranges, list(self.storage.logs["other"].read(0).records())
        encoded, _ = outbound._encode(reader, records, Producer())
        connack = packets5.packet(0x20, bytes(3))
        return list(ClientProtocol(V5).receive_data(connack + b"".join(encoded)))[1:]

    def take_from_third_party(self, bridge, *messages):
        inbound = bridge._new_inbound(SimpleNamespace(version=V5, write=lambda _: None), Peer())
        for message in messages:
            inbound.publish(message)
        self.settle()

    def messages(self):
        reader = self.connect5("reader")
        reader.subscribe(("$replay/earliest/#", 0))
        return reader.messages()

    def payloads(self):
        return [message.payload for message in self.messages()]


@pytest.fixture
def sites(tmp_path):
    return [Site(tmp_path, name) for name in "abc"]


def pass_time(sites):
    for site in sites:
        site.advance(1)


def say(site, topic, payload, **settings):
    publish(site, topic, payload, qos=1, packet_id=1, **settings)


@in_loop
async def test_a_chain_passes_on_what_a_plain_gateway_sends_without_a_tag(sites):
    gateway, regional, centre = sites
    first, second = await gateway.link(regional, "t out 1"), await regional.link(centre, "t out 1")
    await gateway.link("cloud:1883", "u both 1")  # a bridge for other topics leaves the gateway plain
    say(gateway, "t", b"1")
    await gateway.send(first, regional)
    await regional.send(second, centre)
    assert [name for name, _ in pairs_of(*regional.messages())] == ["hops", "original-time"]
    assert centre.payloads() == [b"1"]


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["out", "in"])
@in_loop
async def test_a_new_direct_link_does_not_swallow_the_backlog_of_the_old_way(sites, direction):
    a, b, c = sites
    await b.fetch(await b.link(a, "unused in 1", name="visit"), a)
    first, second = await a.link(b, "t out 1"), await b.link(c, "t out 1")
    say(a, "t", b"backlog")
    pass_time(sites)
    if direction == "out":
        direct = await a.link(c, "t out 1")
        use_direct_link = lambda: a.send(direct, c)  # noqa: E731
    else:
        direct = await c.link(a, "t in 1")
        use_direct_link = lambda: c.fetch(direct, a)  # noqa: E731
    await use_direct_link()
    pass_time(sites)
    say(a, "t", b"new")
    await a.send(first, b)
    await b.send(second, c)
    await use_direct_link()
    assert c.payloads() == [b"backlog", b"new"]


@in_loop
async def test_a_bridge_that_its_max_hops_stops_promises_nothing(tmp_path, sites):
    a, b, c = sites
    gateway = Site(tmp_path, "gateway")
    up, direct = await gateway.link(a, "t out 1"), await a.link(c, "t out 1", max_hops=1)
    first, second = await a.link(b, "t out 1"), await b.link(c, "t out 1")
    await a.send(direct, c)
    say(gateway, "t", b"of the gateway")
    say(a, "t", b"own")
    await gateway.send(up, a)
    for site, bridge, other in (a, direct, c), (a, first, b), (b, second, c):
        await site.send(bridge, other)
    assert c.payloads() == [b"own", b"of the gateway"]


@in_loop
async def test_a_removed_bridge_promises_nothing(sites):
    a, b, c = sites
    first, second = await a.link(b, "t out 1"), await b.link(c, "t out 1")
    await a.send(await a.link(c, "t out 1"), c)
    a.broker.core.links.load(["b"])
    say(a, "t", b"1")
    await a.send(first, b)
    await b.send(second, c)
    assert c.payloads() == [b"1"]


@in_loop
async def test_promises_and_visitors_outlast_a_restart(sites):
    a, b, c = sites
    onward, back = await b.link(c, "t out 1"), await b.link(a, "u out 1")
    await b.send(back, a)
    await a.send(await a.link(c, "t out 1"), c)
    a.restart()
    first, _ = await a.link(b, "t out 1", "u out 1"), await a.link(c, "t out 1")
    say(a, "t", b"direct")
    say(a, "u", b"own")
    await a.send(first, b)
    await b.send(onward, c)
    await b.send(back, a)
    assert (a.payloads(), b.payloads(), c.payloads()) == ([b"direct", b"own"], [b"direct", b"own"], [])


@in_loop
async def test_a_fetch_from_an_earlier_broker_does_not_cover_a_renamed_topic(sites):
    a, b, c = sites
    await c.fetch(await c.link(a, "a/# in 1"), a)
    from_b = await c.link(b, "a/# in 1")
    await c.fetch(from_b, b)
    first = await a.link(b, {"from": "t", "to": "a/%t"})
    pass_time(sites)
    say(a, "t", b"1")
    await a.send(first, b)
    await c.fetch(from_b, b)
    assert c.payloads() == [b"1"]


@in_loop
async def test_what_a_bridge_to_the_broker_itself_makes_goes_upstream_too(sites):
    a, _, c = sites
    up, routing = await a.link(c, "# out 1"), await a.link(a, {"from": "t", "to": "slow/%t"})
    await a.send(up, c)
    say(a, "t", b"1")
    for bridge, other in (routing, a), (up, c):
        await a.send(bridge, other)
    assert [message.topic for message in c.messages()] == ["$replay/earliest/t", "$replay/earliest/slow/t"]


@pytest.mark.slow
@pytest.mark.parametrize("copied", [slice(None), slice(1)], ids=["all properties", "only the tags"])
@in_loop
async def test_a_command_with_the_properties_of_a_reading_goes_back_down_its_way(sites, copied):
    gateway, regional, centre = sites
    first = await gateway.link(regional, "reading out 1", "command in 1")
    second = await regional.link(centre, "reading out 1", "command in 1")
    await gateway.fetch(first, regional)
    await regional.fetch(second, centre)
    properties = []
    for number in range(3):  # the device copies the properties too
        say(gateway, "reading", b"%d" % number, user_property=properties)
        await gateway.send(first, regional)
        await regional.send(second, centre)
        reading = centre.messages()[-1]
        say(centre, "command", reading.payload, user_property=pairs_of(reading)[copied])
        await regional.fetch(second, centre)
        await gateway.fetch(first, regional)
        properties = pairs_of(gateway.messages()[-1])
    assert len(gateway.payloads()) == len(centre.payloads()) == 6


@pytest.mark.slow
@in_loop
async def test_a_loop_through_a_client_that_republishes_unchanged_messages_ends(sites):
    a, b, c = sites
    first, second = await a.link(b, "t out 1"), await b.link(c, "t out 1")
    say(a, "t", b"1")
    for lap in range(5):
        await a.send(first, b)
        await b.send(second, c)
        for message in c.messages()[lap:]:
            say(a, "t", message.payload, user_property=pairs_of(message))
    assert (len(a.payloads()), len(c.payloads())) == (3, 2)


@pytest.mark.slow
@in_loop
async def test_a_gateway_that_fails_over_between_linked_brokers_stores_each_message_once(sites):
    gateway, a, b = sites
    mirror = await a.link(b, "t both 1")
    await a.fetch(mirror, b)
    up = await new_bridge(gateway, addresses=["b:1883", "c:1883"], topics=["t both 1"], start="stored")

    async def visit(centre):
        up.address = f"{centre.name}:1883"
        await gateway.fetch(up, centre)
        await gateway.send(up, centre)
        await a.send(mirror, b)
        await a.fetch(mirror, b)
        pass_time(sites)

    for centre in a, b:
        await visit(centre)
    say(a, "t", b"command")
    say(gateway, "t", b"reading")
    for centre in a, b, a:
        await visit(centre)
    assert [sorted(site.payloads()) for site in sites] == [[b"command", b"reading"]] * 3


@in_loop
async def test_a_bridge_with_max_hops_delivers_what_the_other_broker_also_fetches(sites):
    a, b, c = sites
    await c.fetch(await c.link(a, {"from": "t", "to": "live/%t", "direction": "in"}), a)
    first, second = await a.link(b, "t out 1"), await b.link(c, "t out 1", max_hops=2)
    pass_time(sites)
    say(a, "t", b"1")
    await a.send(first, b)
    await b.send(second, c)
    assert c.payloads() == [b"1"]


@in_loop
async def test_a_bridge_with_a_new_address_promises_nothing_to_its_former_broker(sites):
    a, b, c = sites
    await a.send(await a.link(c, "t out 1", name="direct"), c)
    a.restart()
    first, second = await a.link(b, "t out 1"), await b.link(c, "t out 1")
    await a.link("elsewhere:1883", "t out 1", name="direct")
    say(a, "t", b"1")
    await a.send(first, b)
    await b.send(second, c)
    assert c.payloads() == [b"1"]


@in_loop
async def test_a_gateway_takes_the_message_of_its_clone_but_not_its_own(tmp_path_factory, sites):
    centre, *_ = sites
    original, clone = (Site(tmp_path_factory.mktemp("gateway"), "image") for _ in range(2))
    fetching = {}
    for site in original, clone:
        site.broker.core.generations.begin()  # as at each start
        fetching[site] = await site.link(centre, "t in 1", name=f"down{len(fetching)}")
        await site.fetch(fetching[site], centre)
    up = await original.link(centre, "t out 1")  # with two bridges for the topic, the gateway adds a tag
    say(original, "t", b"1")
    await original.send(up, centre)
    original.broker.core.generations.begin()
    for site, bridge in fetching.items():
        await site.fetch(bridge, centre)
    assert (original.payloads(), clone.payloads()) == ([b"1"], [b"1"])


def test_an_unpacked_message_may_go_back_until_its_broker_unpacks_it_again():
    first = Via(passed=("gateway",), promised=("cloud",)).unpacked("centre")
    assert not first.reaches("gateway")
    assert not first.reaches("cloud")
    second = first.after("centre", ()).unpacked("gateway").after("gateway", ())
    assert second.unpacked("centre").reaches("gateway")


@in_loop
async def test_a_third_party_gets_no_promises_to_other_third_parties(sites):
    a, *_ = sites
    bridges = [await a.link(f"site{number}:1883", "t out 1") for number in range(3)]
    say(a, "t", b"1")
    sizes = [len(packet.properties) for bridge in bridges for packet in await a.send_to_third_party(bridge)]
    assert sizes == [sizes[0]] * 3


@pytest.mark.parametrize("listener", ["", "tenants"])
def test_every_message_of_a_third_partys_mqtt_5_bridge_is_flagged(tmp_path, listener):
    site = BrokerHarness(tmp_path, topic_prefixes={"tenants": "%c/"})
    bridge = site.connect5("edge", listener=listener, will=("$SYS/broker/connection/edge/state", b"0", 1, True))
    for qos_levels in [1], [1], [0, 1, 2, 1]:  # with checks, as a single plain message, and as a run of them
        bridge.send(b"".join(packets5.publish("t", b"x", qos=qos, packet_id=qos + 1) for qos in qos_levels))
    assert len(bridge.acks()) == 5
    reader = site.connect5("gateway", user_property=[("bridge", "2"), ("bridge", "3")])
    reader.subscribe(("$replay/earliest/#", 2))
    assert [dict(pairs_of(one))["highway-via"][0] for one in reader.messages()] == ["*"] * 6


def of_third_party(payload, properties=b"", topic=b"t"):
    return PublishPacket(topic, publish_first_byte(1), payload, packet_id=1, properties=properties)


@in_loop
async def test_a_two_way_gateway_takes_what_another_has_sent_to_a_third_party_but_not_its_own_echo(sites):
    a, b, _ = sites
    bridges = [await site.link("cloud:1883", "t both 1") for site in (a, b)]
    for site in a, b:
        say(site, "t", site.name.encode())
    sent = [*await a.send_to_third_party(bridges[0]), *await b.send_to_third_party(bridges[1])]
    assert not any(b"highway-via" in packet.properties for packet in sent)
    a.take_from_third_party(bridges[0], *sent)
    assert a.payloads() == [b"a", b"b"]


@pytest.mark.slow
@pytest.mark.parametrize(("max_hops", "count"), [(None, 0), (2, 1)])
@in_loop
async def test_only_max_hops_lets_a_message_pass_from_one_third_party_to_another(sites, caplog, max_hops, count):
    a, *_ = sites
    down, up = await a.link("site:1883", "t in 1"), await a.link("cloud:1883", "t out 1", max_hops=max_hops)
    down._hops.meet("site:1883", "")
    a.take_from_third_party(down, of_third_party(b"1"))
    assert len(await a.send_to_third_party(up)) == count
    assert ("set max_hops on each bridge" in caplog.text) == (not count)


@in_loop
async def test_third_parties_at_the_loopback_addresses_of_two_machines_are_two_brokers(sites, monkeypatch):
    a, b, _ = sites
    first, local = await a.link(b, "t out 1"), {}
    for site in a, b:
        monkeypatch.setattr("socket.gethostname", lambda name=site.name: name)
        local[site] = await site.link("localhost:1884", "t out 1")
        await settled(site, local[site]._begin(SimpleNamespace(version=V5, write=lambda _: None), Peer()))
    say(a, "t", b"1")
    await a.send(first, b)
    assert len(await b.send_to_third_party(local[b])) == 1


TLS = {"tls": {}}
LAN, CLOUD = ("192.168.1.2", "192.168.1.10"), ("192.168.1.2", "52.1.1.1")
# (address, the bridges' settings, the two ends of their TCP connections, how many brokers two Highways must assume)
THIRD_PARTIES = [
    ("mosquitto:1883", {}, LAN, 2),
    ("192.168.1.10:1883", {}, LAN, 2),
    ("mqtt.example.com:1883", {}, CLOUD, 2),  # each site's DNS or proxy may lead to its own broker
    ("mosquitto:8883", TLS, LAN, 2),
    ("mosquitto:8883", TLS, CLOUD, 2),
    ("192.168.1.10:8883", TLS, LAN, 2),
    ("52.1.1.1:8883", TLS, CLOUD, 2),  # some plants use public addresses that aren't theirs
    ("mqtt.default.svc.cluster.local:8883", TLS, LAN, 2),
    ("mosquitto.default.svc:8883", TLS, LAN, 2),
    ("mqtt.lan:8883", TLS, LAN, 2),
    ("mqtt.plant:8883", TLS, LAN, 2),
    ("mqtt.example.com:8883", TLS, LAN, 2),
    ("mqtt.example.com:8883", TLS, ("100.64.0.2", "100.99.0.1"), 2),
    ("mqtt.example.com:8883", TLS, ("52.1.7.2", "52.1.1.1"), 2),
    ("mqtt.example.com:8883", TLS, ("2a02:1:2:3::2", "2a02:1:2:4::10"), 2),
    ("mqtt.example.com:8883", TLS, ("fe80::2%eth0", "fe80::10%eth0"), 2),
    ("mqtt.example.com:8883", TLS, (None, None), 2),  # the socket has been closed
    ("mqtt.example.com:8883", {**TLS, "proxy": {"url": "http://proxy.example.com:3128"}}, CLOUD, 2),
    ("mqtt.example.com:8883", TLS, CLOUD, 1),
    ("mqtt.example.com:8883", TLS, ("2a02:1:2:3::2", "2600:1f00::10"), 1),
]


async def log_in(site, bridge, ends):
    """Let a bridge log in to a mock of a third party, with `ends` as the local and the remote IP address."""
    info = {name: end and (end, 8883) for name, end in zip(("sockname", "peername"), ends, strict=True)}
    stream = SimpleNamespace(get_extra_info=info.get)
    connection = SimpleNamespace(version=V5, write=lambda _: None, stream=stream, round_trip_s=0)
    with patch("highway.bridge.handshake.connect", AsyncMock(return_value=(connection, ConnackPacket()))):
        _, peer = await bridge._handshake.connect(bridge.address, bridge._connect_packet())
    await settled(site, bridge._begin(connection, peer))
    return peer


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("address", "settings", "ends", "brokers"), THIRD_PARTIES)
@in_loop
async def test_a_third_party_is_skipped_only_if_an_earlier_broker_certainly_sends_there(
    sites, address, settings, ends, brokers
):
    a, b, _ = sites
    first, outer = await a.link(b, "t out 1"), {}
    for site in a, b:
        outer[site] = await site.link(address, "t out 1", name="outer", **settings)
        peer = await log_in(site, outer[site], ends)
    say(a, "t", b"1")
    await a.send(first, b)
    assert len(await b.send_to_third_party(outer[b], peer)) == brokers - 1


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("address", "settings", "ends", "brokers"), THIRD_PARTIES)
@in_loop
async def test_a_third_partys_message_is_dropped_only_if_the_receiver_certainly_fetches_it(
    sites, address, settings, ends, brokers
):
    a, b, _ = sites
    up, outer = await a.link(b, "t out 1"), {}
    for site in a, b:
        bridge = outer[site] = await site.link(address, "t in 1", name="outer", **settings)
        await log_in(site, bridge, ends)
        bridge.positions.memory.subscriptions.append("t")
        bridge._hops.describe(bridge.positions)
    pass_time(sites)
    a.take_from_third_party(outer[a], of_third_party(b"1"))
    await a.send(up, b)
    assert len(b.payloads()) == brokers - 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("connections", "copies"), [([CLOUD], 0), ([LAN], 1), ([LAN, CLOUD], 0), ([CLOUD, LAN], 1)], ids=str
)
@in_loop
async def test_a_restarted_bridge_assumes_the_third_party_of_its_last_connection(sites, connections, copies):
    a, b, _ = sites
    first = await a.link(b, "t out 1")
    for ends in connections:
        await log_in(a, await a.link("mqtt.example.com:8883", "t out 1", name="outer", **TLS), ends)
    await a.link("mqtt.example.com:8883", "t out 1", name="outer", **TLS)
    outer = await b.link("mqtt.example.com:8883", "t out 1", name="outer", **TLS)
    other_front_end = await log_in(b, outer, ("10.0.0.2", "18.2.2.2"))
    say(a, "t", b"1")
    await a.send(first, b)
    assert len(await b.send_to_third_party(outer, other_front_end)) == copies


async def clones_with_own_third_parties(tmp_path_factory, topic):
    """Return two gateways from one image, each with its bridge to a broker at `mosquitto:1883` of its own site."""
    outer = {}
    for _ in range(2):
        site = Site(tmp_path_factory.mktemp("gateway"), "image")
        site.broker.core.generations.begin()  # as at each start
        bridge = outer[site] = await site.link("mosquitto:1883", topic, client_id=f"outer{len(outer)}")
        bridge.positions.memory.subscriptions.append("t")
        bridge._hops.meet("mosquitto:1883", "")
        bridge._hops.describe(bridge.positions)
    return outer


@in_loop
async def test_a_gateway_sends_the_message_of_its_clone_to_its_own_third_party(tmp_path_factory, sites):
    centre, *_ = sites
    original, clone = outer = await clones_with_own_third_parties(tmp_path_factory, "t out 1")
    up, down = await original.link(centre, "t out 1"), await clone.link(centre, "t in 1", name="down")
    await clone.fetch(down, centre)
    say(original, "t", b"1")
    await original.send(up, centre)
    await clone.fetch(down, centre)
    assert [packet.payload for packet in await clone.send_to_third_party(outer[clone])] == [b"1"]


@in_loop
async def test_a_gateway_takes_what_its_clone_has_fetched_from_another_third_party(tmp_path_factory, sites):
    centre, *_ = sites
    original, clone = outer = await clones_with_own_third_parties(tmp_path_factory, "t in 1")
    up, down = await original.link(centre, "t out 1"), await clone.link(centre, "t in 1", name="down")
    await clone.fetch(down, centre)
    pass_time([centre, original, clone])
    original.take_from_third_party(outer[original], of_third_party(b"1"))
    await original.send(up, centre)
    await clone.fetch(down, centre)
    assert clone.payloads() == [b"1"]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("is_live", [False, True])
@pytest.mark.parametrize("third_party", ThirdParty)
def test_only_a_third_partys_bridge_misses_what_was_relayed_from_a_third_party(sites, third_party, is_live, count):
    a, *_ = sites
    wills = {"bridge": ("$SYS/broker/connection/bridge/state", b"0", 1, True), "app": None}
    session = {"clean_start": False, "session_expiry_interval": 600}
    clients = {name: a.connect5(name, will=will, **session) for name, will in wills.items()}
    for client in clients.values():
        client.subscribe(("t", LIKE_A_BRIDGE))
        if not is_live:
            client.drop()
    trail = Trail(2, 1_800_000_000_000, via=Via(("0123abcd",), third_party=third_party))
    packet = encode_publish(V5, b"t", b"x", qos=1, packet_id=1, properties=trail.encode())
    gateway = a.connect5("gateway", user_property=[("bridge", "2"), ("bridge", "3")]).send(packet * count)
    assert len(gateway.acks()) == count
    if not is_live:
        clients = {name: a.connect5(name, will=will, **session) for name, will in wills.items()}
    got = {name: len(client.drain()) for name, client in clients.items()}
    assert got == {"bridge": 0 if third_party is ThirdParty.RELAYED else count, "app": count}


@pytest.mark.parametrize("via", [NO_VIA, Via(("0a",), ("0b",), ("0c", "0d"), ("0e",), ThirdParty.RELAYED)])
def test_a_way_survives_its_encoding(via):
    assert Via.parse(via.text) == via
