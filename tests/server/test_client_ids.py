"""Who gets a client id, and the session that has it."""

import ssl

import pytest

from highway.config.auth.passwords import change_users
from tests.harness.access import SiteBroker, add_users, return_code
from tests.harness.raw_client5 import RawClient5

pytestmark = pytest.mark.slow

BOTH = ["publish", "subscribe"]
PASSWORDS = {"password_file": "passwd"}
BY_NAME = {"use_username_as_clientid": True}


@pytest.fixture
def users(tmp_path):
    return add_users(tmp_path / "passwd", "office", "sensor", "stolen", "x" * 513)


def test_a_listener_can_replace_client_ids_with_user_names(tmp_path, users, authority):
    tls = {"certfile": str(authority.server("own").both), "cafile": str(authority.cafile), "login": "certificate"}
    context = ssl.create_default_context(cafile=str(authority.cafile))
    context.load_cert_chain(authority.client("meter").both)
    auth = {**PASSWORDS, "anonymous": True, "acl": [{"allow": BOTH, "topic": "%c"}]}
    with SiteBroker(tmp_path, {"local": BY_NAME, "tls": {"tls": tls, **BY_NAME}}, auth=auth) as broker:
        sensor = broker.client("same", clean=False, **users["sensor"])
        for client_id in ("same", "sensor"):
            stolen = broker.client(client_id, **users["stolen"])
            assert stolen.subscribe(("sensor", 1), ("same", 1), ("stolen", 1)) == [0x80, 0x80, 1]
        sensor.ping()
        assert broker.client("other", clean=False, **users["sensor"]).session_present
        office = RawClient5(broker.port)
        office.login("", **users["office"])
        assert office.connack.properties["assigned_client_identifier"] == "office"
        assert return_code(broker.dial("tls", tls=context), "same", **users["sensor"]) == 0
        assert broker.session("meter")["user"] == "meter"
        assert return_code(broker.dial(), "nameless") == 5
        assert return_code(broker.dial(), "nameless", username="") == 5
        assert return_code(broker.dial(), "short", **users["x" * 513]) == 2
        broker.run("ban", "client", "sensor")
        assert return_code(broker.dial(), "third", **users["sensor"]) == 5


def test_an_empty_user_name_is_no_user_name(tmp_path, users, authority):
    tls = {"certfile": str(authority.server("own").both), "cafile": str(authority.cafile)}
    context = ssl.create_default_context(cafile=str(authority.cafile))
    context.load_cert_chain(authority.client("meter").both)
    listeners = {"local": {"auth": {"anonymous": True}}, "tls": {"tls": tls}}
    acl = [{"allow": BOTH, "topic": "guests", "anonymous": True}, {"allow": BOTH, "topic": "%u"}]
    with SiteBroker(tmp_path, listeners, auth={**PASSWORDS, "acl": acl}) as broker:
        for password in (None, b"", b"left over"):
            assert broker.client("probe", username="", password=password).subscribe(("guests", 1)) == [1]
        meter = broker.dial("tls", tls=context)
        meter.login("meter", username="", password=b"")
        assert meter.subscribe(("guests", 1), ("meter", 1)) == [0x80, 1]


def leave_session(broker, client_id, listener="local", **login):
    """Make a session that waits for a message on the topic `jobs`."""
    client = broker.dial(listener)
    client.login(client_id, clean=False, **login)
    assert client.subscribe(("jobs", 1)) == [1]
    client.disconnect()


@pytest.mark.parametrize("how", ["ban", "rm"])
def test_the_session_of_a_user_that_is_locked_out_gives_way_and_passes_nothing_on(tmp_path, users, authority, how):
    tls = {"certfile": str(authority.server("own").both), "cafile": str(authority.cafile)}
    context = ssl.create_default_context(cafile=str(authority.cafile))
    context.load_cert_chain(authority.client("meter").both)
    with SiteBroker(tmp_path, {"local": {}, "tls": {"tls": tls}}, auth=PASSWORDS) as broker:
        leave_session(broker, "id", **users["stolen"])
        assert return_code(broker.dial("tls", tls=context), "meter", clean=False) == 0
        broker.client("office", **users["office"]).publish("jobs", b"for the stolen one")
        assert return_code(broker.dial(), "id", **users["sensor"]) == 2
        if how == "ban":
            broker.run("ban", "user", "stolen")
        else:
            change_users(tmp_path / "passwd", {"stolen": None})
        broker.restart()
        assert return_code(broker.dial(), "meter", **users["sensor"]) == 2  # no password file has this user either
        for is_present in (False, True):
            sensor = broker.client("id", clean=False, **users["sensor"])
            broker.client("office", **users["office"]).publish("jobs", b"for nobody")
            assert (sensor.session_present, sensor.waiting_messages()) == (is_present, [])


def test_a_user_gets_the_id_that_its_listener_reserves_for_it(tmp_path, users):
    with SiteBroker(tmp_path, {"local": {}, "fleet": BY_NAME}, auth={**PASSWORDS, "anonymous": True}) as broker:
        for name, login in (("sensor", users["stolen"]), ("office", {})):
            squatter, owner = broker.client(name, clean=False, **login), broker.dial("fleet")
            assert not owner.login("any", clean=False, **users[name])
            squatter.expect_closed()
            assert return_code(broker.dial(), name, **login) == 2


def test_an_anonymous_client_gets_no_session_that_was_made_with_more_permissions(tmp_path):
    acl = [{"allow": BOTH, "topic": "jobs", "listener": "local"}, {"allow": BOTH, "topic": "jobs", "user": "admin"}]
    acl += [{"allow": BOTH, "topic": "guests"}]
    with SiteBroker(tmp_path, {"local": {}, "guests": {}, "web": {}}, auth={"anonymous": True, "acl": acl}) as broker:
        leave_session(broker, "worker")
        leave_session(broker, "named", "guests", username="admin")
        broker.restart()
        online = broker.client("online")
        for client_id in ("worker", "named", "online"):
            assert [return_code(broker.dial("guests"), client_id, clean=clean) for clean in (True, False)] == [2, 2]
        online.publish("jobs", b"1")
        assert broker.client("worker", clean=False).message().payload == b"1"
        assert [broker.dial(at).login("visitor", clean=False) for at in ("guests", "web", "local")] == [0, 1, 1]


def test_another_user_leaves_no_debt_on_a_client_id(tmp_path, users):
    with SiteBroker(tmp_path, {"local": {}}, auth=PASSWORDS, limits={"publish_bytes": "1KiB/s"}) as broker:
        stolen = broker.client("sensor", **users["stolen"])
        stolen.publish("t", bytes(900_000))
        stolen.close()
        broker.run("ban", "user", "stolen")
        broker.client("sensor", **users["sensor"]).publish("t", b"21.5")


def test_another_user_does_not_cancel_a_will_that_waits(tmp_path, users):
    with SiteBroker(tmp_path, {"local": {}}, auth=PASSWORDS, limits={"will_grace": "1h"}) as broker:
        broker.client("sensor", will=("gone", b"dead", 0, False), **users["sensor"])
        assert broker.stop() == 0
        broker.start()
        office = broker.client("office", **users["office"])
        office.subscribe(("gone", 0))
        broker.client("sensor", **users["stolen"])
        assert office.message().payload == b"dead"


def test_an_earlier_connection_does_not_displace_a_later_one(tmp_path):
    with SiteBroker(tmp_path) as broker:
        earlier, later = broker.dial(), broker.client("device", clean=False)
        later.subscribe(("commands", 1))
        assert return_code(earlier, "device") == 3
        broker.client("office").publish("commands", b"open")
        assert later.message().payload == b"open"
        assert broker.client("device", clean=False).session_present
        later.expect_closed()
