"""A real mosquitto is stopped and imported, and its clients connect to Highway."""

import random
import ssl

import pytest
from paho.mqtt import client as paho

from highway.config import Source
from highway.config.sources import find_data_dir
from tests.harness import packets
from tests.harness.broker_process import wait_until
from tests.harness.certificates import Authority
from tests.harness.depth import seeds
from tests.harness.mosquitto import Mosquitto
from tests.harness.raw_client import CONNACK, PUBCOMP, PUBREC, PUBREL, RawClient
from tests.harness.raw_client5 import RawClient5
from tests.harness.timing import PATIENCE_S
from tests.importing.installation import Installation, needs_broker

pytestmark = [pytest.mark.slow, needs_broker]

RULES = "user office\ntopic #\npattern read commands/%u\npattern read commands/all\n"


def until_end(client):
    """Return the messages before the one with the payload `end`."""
    found = []
    while (message := client.message()).payload != b"end":
        found.append(message)
    return found


def test_a_site_with_users_rules_a_bridge_retained_messages_and_offline_sessions(tmp_path):
    central = Mosquitto(tmp_path, "site7/#")
    bridge = f'connection Central\naddress 127.0.0.1:{central.port}\ntopic plant/# out 1 "" site7/'
    site = Installation(tmp_path, f"password_file passwd\nacl_file acl\nmax_queued_messages 0\n{bridge}")
    sensors = [f"sensor-{number}" for number in range(100)]
    site.add_users("office", *sensors)
    (site.folder / "acl").write_text(RULES)
    retained = {f"state/{number}": b"%d" % number for number in range(5000)}

    def login(user):
        return RawClient.connected(site.port, user, clean=user == "office", username=user, password=b"secret")

    with site.mosquitto():
        office = login("office")
        office.send(b"".join(packets.publish(topic, payload, retain=True) for topic, payload in retained.items()))
        for name in sensors:
            sensor = login(name)
            sensor.subscribe(("commands/#", 1))
            sensor.disconnect()
            office.publish(f"commands/{name}", b"own")
            office.publish("commands/all", name.encode())
            office.publish("plant/press", name.encode())
    before = site.files()
    assert site.run_import() == (5000, 100, 100, 100 + 5050 + 100)
    assert site.files() == before
    central.start()
    try:
        with site.highway():
            office = login("office")
            office.publish("commands/all", b"end")
            office.publish("plant/press", b"end")
            for number, name in enumerate(sensors):
                sensor = login(name)
                assert sensor.session_present
                assert [message.payload.decode() for message in until_end(sensor)] == ["own", *sensors[number:]]
            office.subscribe(("state/#", 0))
            assert {message.topic: message.payload for message in office.messages(5000) if message.retain} == retained
            assert office.subscribe(("$replay/earliest/#", 1)) == [0x80]
            wait_until(lambda: len(central.received) > 100)
    finally:
        central.kill()
    assert central.received == [("site7/plant/press", name.encode()) for name in (*sensors, "end")]


@pytest.mark.parametrize("seed", seeds(3))
def test_each_session_gets_what_a_restarted_mosquitto_gives_it(seed, tmp_path):
    site = Installation(tmp_path, "allow_anonymous true\nmax_queued_messages 25")
    chance = random.Random(seed)
    names = [f"client-{number}" for number in range(12)]
    with site.mosquitto():
        publisher = RawClient.connected(site.port, "publisher")
        for name in names:
            client = RawClient.connected(site.port, name, clean=False)
            client.subscribe((chance.choice(["a/#", "+/1", "b/2", "+/+"]), chance.choice([1, 2])), (name, 1))
            client.disconnect()
            for number in range(8):
                topic = f"{chance.choice('ab')}/{chance.choice('12')}"
                publisher.publish(topic, f"{name} {number}".encode(), qos=chance.choice([1, 2]))
    imported = site.run_import()

    def deliveries():
        found = {}
        for name in names:
            client = RawClient.connected(site.port, name, clean=False)
            client.publish(name, b"end")
            found[name] = [
                (message.topic, message.payload, message.qos, message.retain) for message in until_end(client)
            ]
        return found

    with site.conf.open("a") as conf:
        conf.write("max_queued_messages 0\n")  # space for the last message
    with site.mosquitto():
        expected = deliveries()
    assert sum(map(len, expected.values())) == imported.queued > 100
    with site.highway() as broker:
        broker.restart()
        assert deliveries() == expected


def test_unfinished_exchanges_of_qos_2_go_on_with_their_packet_ids(tmp_path):
    site = Installation(tmp_path)
    with site.mosquitto():
        reader, writer = (RawClient.connected(site.port, name, clean=False) for name in ("reader", "writer"))
        reader.subscribe(("a", 2))
        reader.auto_ack = False
        writer.publish("a", b"released", qos=2)
        writer.publish("a", b"sent", qos=2)
        released, sent = reader.messages(2)
        reader.send(packets.ack(PUBREC, released.packet_id))
        reader.expect(PUBREL)
        writer.send(packets.publish("a", b"received", qos=2, packet_id=77))
        writer.expect(PUBREC)
    site.run_import()
    with site.highway() as broker:
        writer = broker.client("writer", clean=False)
        writer.send(packets.publish("a", b"received", qos=2, packet_id=77, dup=True))
        writer.expect(PUBREC)
        writer.send(packets.ack(PUBREL | 2, 77))
        writer.expect(PUBCOMP)
        writer.publish("a", b"end")
        reader = broker.client("reader", clean=False)
        assert reader.expect(PUBREL) == released.packet_id.to_bytes(2, "big")
        again, received = until_end(reader)
    assert (again.payload, again.packet_id, again.dup) == (b"sent", sent.packet_id, True)
    assert received.payload == b"received"


def test_properties_options_and_unusual_queued_messages_are_kept(tmp_path):
    site = Installation(tmp_path, "allow_anonymous true\nqueue_qos0_messages true")
    lasting = {"clean_start": False, "session_expiry_interval": 3600}
    with site.mosquitto():
        writer = RawClient5.connected(site.port, "writer")
        writer.publish("state", b"retained", retain=True)
        reader = RawClient5.connected(site.port, "reader", **lasting)
        reader.auto_ack = False
        reader.subscribe(("state", 1), ("$own/#", 1))
        reader.subscribe(("/a", 1 | 0x08), subscription_identifier=7)  # Retain As Published
        reader.message()
        reader.leave()
        writer.publish("$own/a", b"dollar")
        writer.publish("/a", b"qos 0", qos=0)
        writer.publish("/a", b"full", retain=True, content_type="text/plain", message_expiry_interval=1000)
    site.run_import()
    with site.highway():
        found = RawClient5.connected(site.port, "reader", **lasting).messages(4)
    expected = [(b"retained", 1, True), (b"dollar", 1, False), (b"qos 0", 0, False), (b"full", 1, True)]
    assert [(message.payload, message.qos, message.retain) for message in found] == expected
    assert (found[3].identifiers, found[3].all("content_type"), found[3].dup) == ([7], ["text/plain"], False)
    assert 800 < found[3].all("message_expiry_interval")[0] <= 1000


def test_a_bridge_forwards_its_queue_and_not_those_of_others(tmp_path):
    central = Mosquitto(tmp_path, "a/#")
    bridge = f"connection up\naddress 127.0.0.1:{central.port}\nnotifications false\ntopic a/# out 1"
    site = Installation(tmp_path, f"allow_anonymous true\nmax_queued_messages 3\n{bridge}")
    with site.mosquitto():
        reader = RawClient.connected(site.port, "reader", clean=False)
        reader.subscribe(("a/late", 1))
        reader.disconnect()
        writer = RawClient.connected(site.port, "writer")
        for topic in ("a/1", "a/2", "a/3", "a/late"):
            writer.publish(topic, b"x")
    assert site.run_import().queued == 4
    central.start()
    try:
        with site.highway() as broker:
            broker.client("writer").publish("a/new", b"x")
            wait_until(lambda: len(central.received) >= 4)
    finally:
        central.kill()
    assert sorted(topic for topic, _ in central.received) == ["a/1", "a/2", "a/3", "a/new"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("lines", "admitted"),
    [
        ("", [False, True, True]),
        ("require_certificate true", [False, False, True]),
        ("require_certificate true\nuse_identity_as_username true", [True, False, True]),
    ],
)
def test_both_brokers_admit_the_same_clients_over_tls(lines, admitted, tmp_path):
    authority = Authority(tmp_path / "tls")
    server, own = authority.server(), authority.client("anna")
    files = f"cafile {authority.cafile}\ncertfile {server.certfile}\nkeyfile {server.keyfile}\npassword_file passwd"
    site = Installation(tmp_path, f"{files}\n{lines}")
    site.add_users("anna")

    def admits(proofs):
        context = ssl.create_default_context(cafile=authority.cafile)
        if "certificate" in proofs:
            context.load_cert_chain(own.both)
        login = {"username": "anna", "password": b"secret"} if "password" in proofs else {}
        try:
            with RawClient(site.port, tls=context) as client:
                client.send(packets.connect("probe", **login))
                return client.read_packet() == (CONNACK, b"\0\0")
        except OSError:
            return False

    site.run_import()
    for broker in (site.mosquitto, site.highway):
        with broker():
            assert [admits(proofs) for proofs in ("certificate", "password", "certificate and password")] == admitted


@pytest.mark.parametrize("more", ["", "capath /etc/ssl/certs"])
def test_devices_that_know_only_the_root_get_the_chain_also_after_a_renewal(tmp_path, more):
    root = Authority(tmp_path / "root")
    certfile, keyfile, chain = (tmp_path / name for name in ("cert.pem", "privkey.pem", "chain.pem"))

    def renew():
        issuer = Authority(tmp_path / "issuer", root)
        made = issuer.issue()
        made.cert_chain_pems[0].write_to_path(certfile)
        made.private_key_pem.write_to_path(keyfile)
        chain.write_bytes(issuer.cafile.read_bytes())

    renew()
    files = f"cafile {chain}\ncertfile {certfile}\nkeyfile {keyfile}\n{more}"
    site = Installation(tmp_path, f"allow_anonymous true\n{files}")
    site.run_import()
    device = ssl.create_default_context(cafile=root.cafile)
    device.load_cert_chain(Authority(tmp_path / "maker").client("device").both)  # no broker may ask for it
    for broker in (site.mosquitto, site.highway):
        with broker(), RawClient(site.port, tls=device) as client:
            client.login("device")
        renew()


def test_paho_connects_with_mqtt_5_after_an_import(tmp_path):
    site = Installation(tmp_path)
    with site.mosquitto():
        RawClient.connected(site.port, "first").close()
    site.run_import()
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
    with site.highway():
        client.connect("127.0.0.1", site.port)
        assert client.loop(timeout=PATIENCE_S) == paho.MQTT_ERR_SUCCESS
        assert client.is_connected()
        client.disconnect()


def test_commands_without_options_find_the_imported_data(tmp_path, monkeypatch):
    site = Installation(tmp_path)
    with site.mosquitto():
        RawClient.connected(site.port, "sensor", clean=False).close()
    site.run_import()
    monkeypatch.chdir(site.target)
    assert (find_data_dir(Source()) / "LAST_RUN").is_file()


def test_queues_on_dollar_topics_go_to_the_log(tmp_path):
    central = Mosquitto(tmp_path, "a/#")
    bridge = f"connection up\naddress 127.0.0.1:{central.port}\nnotifications false\ntopic # out 1 $own/ a/"
    site = Installation(tmp_path, f"allow_anonymous true\n{bridge}")
    with site.mosquitto():
        reader = RawClient.connected(site.port, "reader", clean=False)
        reader.subscribe(("$own/#", 1))
        reader.disconnect()
        RawClient.connected(site.port, "writer").publish("$own/1", b"x")
    assert site.run_import().queued == 2
    central.start()
    try:
        with site.highway() as broker:
            assert broker.client("reader", clean=False).message().topic == "$own/1"
            wait_until(lambda: central.received)
    finally:
        central.kill()
    assert [topic for topic, _ in central.received] == ["a/1"]


def test_sessions_without_a_user_name_stay_so_behind_one_with_a_name(tmp_path):
    site = Installation(tmp_path, "allow_anonymous true\npassword_file passwd")
    site.add_users("anna", "ben")
    users = dict(enumerate(["anna", "anna", None, None, None, "ben", None]))

    def login(number):
        proof = {"username": users[number], "password": b"secret"} if users[number] else {}
        return RawClient.connected(site.port, f"client-{number}", clean=False, **proof)

    with site.mosquitto():
        for number in users:
            login(number).disconnect()
    site.run_import()
    with site.highway():
        assert all(login(number).session_present for number in users)


def test_every_dollar_topic_is_open_without_an_acl_file_and_no_replay(tmp_path):
    site = Installation(tmp_path)
    site.run_import()
    with site.highway() as broker:
        client = broker.client("device")
        assert client.subscribe(("$never/seen", 1), ("$replay/earliest/$never/#", 1)) == [1, 0x80]
        client.publish("$never/seen", b"x")
        assert client.message().payload == b"x"
