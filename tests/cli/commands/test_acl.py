"""`highway acl test` gives the verdict of the broker."""

import json

import pytest

from tests.harness.access import SiteBroker, add_users
from tests.harness.commands import highway
from tests.harness.raw_client5 import RawClient5

RULES = [
    {"allow": "publish", "topic": "devices/%c/#"},
    {"allow": "publish", "topic": "$SYS/#"},
    {"allow": ["publish", "subscribe"], "topic": "replies"},
    {"allow": "fetch", "topic": "devices/#"},
]


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("acl")
    users = add_users(folder / "passwd", "north")
    listeners = {"local": {"use_username_as_clientid": True}}
    with SiteBroker(folder, listeners, auth={"password_file": "passwd", "acl": RULES}) as running:
        running.north = users["north"]
        yield running


@pytest.mark.slow
@pytest.mark.parametrize(
    ("action", "topic", "is_allowed"),
    [
        ("publish", "devices/north/heat", True),
        ("publish", "devices/other/heat", False),
        ("publish", "$SYS/load", False),
        ("publish", "$SYS/broker/connection/north/state", True),
        ("publish", "$fetch/0/devices/north/heat", True),
        ("publish", "$fetch/0/office", False),
        ("subscribe", "$gap/#", True),
        ("subscribe", "$end/#", True),
        ("subscribe", "$share/group/$gap/#", False),
    ],
)
def test_the_verdict_is_that_of_the_broker(broker, action, topic, is_allowed):
    with RawClient5.connected(broker.port, "other", **broker.north) as client:
        if action == "publish":
            code = client.publish(topic, b"1", response_topic="replies")
        else:
            (code,) = client.subscribe((topic, 0))
    ran = highway("acl", "test", "-c", broker.config, "-i", "other", "north", action, topic)
    assert (code < 0x80, ran.code == 0) == (is_allowed, is_allowed), ran


@pytest.mark.parametrize(
    ("options", "used_id", "note"),
    [
        ([], "press", "to test that, add --listener devices"),
        (["--listener", "local"], "press", ""),
        (["--listener", "devices"], "scada", "listener devices replaces the client id"),
    ],
)
def test_a_given_client_id_counts_unless_the_tested_listener_replaces_it(tmp_path, options, used_id, note):
    add_users(tmp_path / "passwd", "scada")
    listeners = {"devices": {"port": 1884, "use_username_as_clientid": True}, "local": {"port": 1883}}
    config = tmp_path / "highway.yaml"
    config.write_text(json.dumps({"listeners": listeners, "auth": {"password_file": "passwd", "acl": RULES}}))
    for name in "press", "scada":
        ran = highway("acl", "test", "-c", config, *options, "-i", "press", "scada", "publish", f"devices/{name}/state")
        assert (ran.code == 0) == (name == used_id), ran
        assert note in str(ran)
