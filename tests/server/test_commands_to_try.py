"""A broker suggests only commands that its configuration allows."""

import pytest

from tests.harness.broker_process import BrokerProcess, free_port

pytestmark = pytest.mark.slow

ALL = ["publish", "subscribe", "replay"]
OWN_TOPICS = [{"allow": ALL, "topic": "highway/%u/#"}]
FOR_ALL = [{"allow": ALL, "topic": "highway/#"}]
BY_CLIENT_ID = [{"deny": ALL, "topic": "highway/%c/telemetry"}, {"allow": ALL, "topic": "devices/%c/#"}]
JWT = {"issuer": f"http://127.0.0.1:{free_port()}", "audience": "highway"}
ANONYMOUS, LOGIN = "-q 1 -t highway/A1/telemetry", "-u NAME -P PASSWORD -q 1 -t highway/NAME/telemetry"
CASES = {
    "open": ({}, ANONYMOUS),
    "rules allow it": ({"auth": {"anonymous": True, "acl": FOR_ALL}}, ANONYMOUS),
    "passwords": ({"auth": {"password_file": "passwd", "acl": OWN_TOPICS}}, LOGIN),
    "only users have permissions": ({"auth": {"anonymous": True, "password_file": "passwd", "acl": OWN_TOPICS}}, LOGIN),
    "the client id in a rule": ({"auth": {"anonymous": True, "acl": [*BY_CLIENT_ID, *FOR_ALL]}}, ANONYMOUS),
    "other topics": ({"auth": {"password_file": "passwd", "acl": [{"allow": ALL, "topic": "plant/%u/#"}]}}, None),
    "no replay": ({"auth": {"anonymous": True, "acl": [{"allow": ALL[:2], "topic": "#"}]}}, None),
    "only tokens": ({"auth": {"jwt": JWT, "acl": FOR_ALL}}, None),
    "tokens and passwords": ({"auth": {"jwt": JWT, "password_file": "passwd", "acl": OWN_TOPICS}}, LOGIN),
    "no entry": ({"unmatched": "reject", "topics": [{"topic": "plant/#", "log": "plant"}]}, None),
}


def suggested(broker):
    """Return the options of the suggested mosquitto_pub between port and payload, or None."""
    with broker:
        lines = broker.lines("^highway: (try|and): ")
    assert broker.lines("rule ignored") == []
    return lines[0].split(f"-p {broker.port} ")[1].split(" -m ")[0] if lines else None


@pytest.mark.sampled
@pytest.mark.parametrize("case", CASES)
def test_the_commands_suit_logins_rules_and_topic_entries(case, tmp_path):
    settings, expected = CASES[case]
    (tmp_path / "passwd").touch(0o600)
    assert suggested(BrokerProcess(tmp_path, **settings)) == expected


def test_the_commands_have_a_user_name_if_that_is_the_client_id(tmp_path):
    broker = BrokerProcess(tmp_path)
    listener = {"bind": "127.0.0.1", "port": broker.port, "use_username_as_clientid": True}
    (tmp_path / "passwd").touch(0o600)
    broker.write_config({"listeners": {"local": listener}, "auth": {"anonymous": True, "password_file": "passwd"}})
    assert suggested(broker) == LOGIN
