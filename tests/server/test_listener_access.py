"""Logins and rules that differ between listeners, names that nothing has checked, and Unix sockets."""

import socket

import pytest

from highway.config.sources import Source
from highway.foundations.process import socket_address
from tests.harness.access import SiteBroker, add_users, return_code
from tests.harness.raw_client import RawClient
from tests.harness.web_socket import WebSocket, request

pytestmark = pytest.mark.slow

BOTH = ["publish", "subscribe"]
ANONYMOUS = {"auth": {"anonymous": True}}
WILL = ("valve", b"gone", 1, True)


@pytest.fixture
def users(tmp_path):
    return add_users(tmp_path / "passwd", "admin", "sensor")


def granted(client, *topics):
    return [topic for topic in topics if client.subscribe((topic, 1)) == [1]]


def test_each_listener_has_its_own_users_and_rules(tmp_path, users):
    partners = add_users(tmp_path / "partners", "admin")
    listeners = {"local": ANONYMOUS, "outside": {}, "partner": {"auth": {"password_file": "partners"}}}
    acl = [
        {"allow": BOTH, "topic": "guests", "anonymous": True},
        {"allow": BOTH, "topic": "users", "anonymous": False},
        {"allow": BOTH, "topic": "here", "listener": "local"},
    ]
    with SiteBroker(tmp_path, listeners, auth={"password_file": "passwd", "acl": acl}) as broker:
        for listener, login, topics in (
            ("local", {}, ["guests", "here"]),
            ("local", users["admin"], ["users", "here"]),
            ("outside", users["admin"], ["users"]),
            ("partner", partners["admin"], ["users"]),
        ):
            client = broker.dial(listener)
            client.login("", **login)
            assert granted(client, "guests", "users", "here") == topics
        assert return_code(broker.dial("outside")) == 5
        assert return_code(broker.dial("partner"), **users["admin"]) == 4
        assert return_code(broker.dial("local"), username="admin") == 4
        broker.reload()
    written, copy = (Source(path).load() for path in (broker.config, broker.data / "last-good.yaml"))
    assert (copy.auth, copy.broker) == (written.auth, written.broker)


@pytest.mark.parametrize("proof", ["password", "certificate"])
def test_a_listener_without_checks_gives_no_permissions_of_a_user(tmp_path, users, authority, proof):
    tls = {"certfile": str(authority.server("own").both), "cafile": str(authority.cafile)}
    outside = {"auth": {"password_file": "passwd"}} if proof == "password" else {"tls": tls}
    acl = [{"allow": BOTH, "topic": "valve", "user": "admin"}, {"allow": BOTH, "topic": "%u"}]
    acl.append({"allow": BOTH, "topic": "guests", "anonymous": True})
    with SiteBroker(tmp_path, {"local": {}, "outside": outside}, auth={"anonymous": True, "acl": acl}) as broker:
        assert granted(broker.client("c", username="admin"), "valve", "admin", "guests") == ["guests"]


@pytest.mark.parametrize("change", ["reload", "restart"])
def test_new_passwords_give_no_permissions_to_an_earlier_claim_or_its_will(tmp_path, users, change):
    acl = [{"allow": BOTH, "topic": "#", "user": "admin"}]
    with SiteBroker(tmp_path, limits={"will_grace": "0s"}) as broker:
        early = broker.client("early", username="admin", will=WILL)
        broker.edit(auth={"anonymous": True, "password_file": "passwd", "acl": acl})
        getattr(broker, change)()
        early.expect_closed()
        broker.wait_for_line("will dropped: denied")


def test_anonymous_clients_are_disconnected_where_they_are_no_longer_allowed(tmp_path, users):
    with SiteBroker(tmp_path, {"local": ANONYMOUS, "outside": {}}) as broker:
        inside, outside = broker.client("inside"), broker.dial("outside")
        outside.login("outside")
        broker.reload(auth={"password_file": "passwd"})
        outside.expect_closed()
        inside.ping()


def test_a_will_keeps_the_permissions_of_its_listener_through_a_new_name_and_a_restart(tmp_path):
    with SiteBroker(tmp_path, limits={"will_grace": "0s"}) as broker:
        device = broker.client("device", will=WILL)
        broker.ports["hall"] = broker.port
        acl = [{"allow": BOTH, "topic": "valve", "listener": "hall"}]
        broker.reload(listeners={"hall": {}}, auth={"anonymous": True, "acl": acl})
        assert granted(device, "valve", "other") == ["valve"]
        broker.stop()
        office = broker.start().client("office")
        office.subscribe(("valve", 1))
        assert office.message().payload == b"gone"


def test_the_options_of_mosquitto_apply_after_a_reload(tmp_path):
    auth = {"anonymous": True, "acl": [{"allow": BOTH, "topic": "a/b"}]}
    with SiteBroker(tmp_path, auth=auth) as broker:
        client = broker.client("c")
        assert granted(client, "a/#") == []
        assert return_code(broker.dial(), will=WILL) == 5
        broker.reload(auth=auth | {"acl_wide_subscriptions": "filter", "acl_denied_will": "drop"})
        assert granted(client, "a/#", "$replay/earliest/a/#") == ["a/#"]
        assert return_code(broker.dial(), will=WILL) == 0


def test_taking_over_a_connection_does_not_pass_max_sessions(tmp_path):
    with SiteBroker(tmp_path, limits={"max_sessions": 2}) as broker:
        codes = []
        for name in "abc":
            broker.client(name)
            codes.append(return_code(broker.dial(), name, clean=False))
        assert codes == [0, 0, 3]
        assert return_code(broker.dial(), "a", clean=False) == 0


def test_websocket_on_any_path_still_refuses_foreign_pages_without_a_password(tmp_path, users):
    listeners = {"local": {"websocket": "any", **ANONYMOUS}, "outside": {"websocket": "any"}}
    with SiteBroker(tmp_path, listeners, auth={"password_file": "passwd"}) as broker:
        for path in ("/", "/mqtt", "/a/b?c=d"):
            client = broker.dial()
            client.socket = WebSocket(client.socket, path)
            assert return_code(client) == 0
        for listener, status in (("local", b" 403 "), ("outside", b" 101 ")):
            page = broker.dial(listener)
            page.send(request(origin="https://example.com"))
            assert status in page.socket.recv(100)


def test_a_unix_socket_works_after_a_crash_and_replaces_nothing_else(tmp_path):
    path, listeners = tmp_path / "mqtt.sock", {"programs": {"socket": "mqtt.sock"}}
    with SiteBroker(tmp_path, listeners) as broker:
        broker.restart()
        assert path.stat().st_mode & 0o777 == 0o660
        (tmp_path / "notes").write_text("mine")
        for taken in ("mqtt.sock", "notes", "no/folder"):
            broker.edit(listeners=listeners | {"second": {"socket": taken}})
            assert "can't listen on" in broker.run("reload").err
        assert (tmp_path / "notes").read_text() == "mine"
        connected = socket.socket(socket.AF_UNIX)
        with socket_address(path) as address:
            connected.connect(address)
        client = RawClient(connected)
        client.login("program")
        client.subscribe(("a", 1))
        client.publish("a", b"1")
        assert client.message().payload == b"1"
    assert not path.exists()


def test_a_wide_subscription_takes_no_messages_from_an_offline_member_of_its_group(tmp_path, users):
    acl = [{"allow": BOTH, "topic": "jobs/#", "user": "admin"}, {"allow": BOTH, "topic": "jobs/open"}]
    auth = {"password_file": "passwd", "acl": acl, "acl_wide_subscriptions": "filter"}
    with SiteBroker(tmp_path, auth=auth) as broker:
        worker, sensor = (broker.client(name, clean=False, **users[name]) for name in ("admin", "sensor"))
        for member in (worker, sensor):
            assert member.subscribe(("$share/g/jobs/#", 1)) == [1]
        worker.disconnect()
        office = broker.client("office", **users["admin"])
        for topic in ("jobs/secret", "jobs/open"):
            office.publish(topic, b"1")
        assert sensor.message().topic == "jobs/open"
        assert broker.client("admin", clean=False, **users["admin"]).message().topic == "jobs/secret"
