"""Who gets a client id, and the session that has it."""

import ssl

import pytest

from tests.harness.access import SiteBroker, add_users, return_code
from tests.harness.raw_client5 import RawClient5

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
