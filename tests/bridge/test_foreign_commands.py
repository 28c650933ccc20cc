"""A command that a bridge has brought from another broker is an ordinary message here, even once its topic has a mailbox."""

import pytest

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all

pytestmark = pytest.mark.slow

PLAIN = {"topic": "commands/#", "log": "commands"}


def with_mailbox(pattern):
    return PLAIN | {"expires_after": "1h", "mailbox": pattern}


@pytest.mark.parametrize("direction", ["in", "out"])
def test_a_new_mailbox_does_not_hide_the_command_of_another_broker(tmp_path, direction):
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    first, second = BrokerProcess(tmp_path / "first"), BrokerProcess(tmp_path / "second")
    settings = {first: {"topics": [with_mailbox("commands/%c/#")]}, second: {"topics": [PLAIN]}}
    gateway, centre = (second, first) if direction == "in" else (first, second)
    topics = [{"direction": direction, "from": "commands/site7/#"}]
    settings[gateway]["bridges"] = {
        "up": {"addresses": [f"127.0.0.1:{centre.port}"], "client_id": "site7", "topics": topics}
    }
    for broker, keys in settings.items():
        broker.write_config(keys)
    with centre, gateway:
        press = second.client("press", clean=False)
        press.subscribe(("commands/site7/press/#", 1))
        press.close()
        publish_all(first.port, "commands/site7/press/valve", [b"open"])
        wait_until(lambda: read_log(second.port, "commands/#"), every=0.1)
        second.write_config(settings[second] | {"topics": [with_mailbox("commands/site7/%c/#")]})
        second.restart()
        assert [message.payload for message in second.client("press", clean=False).messages(1)] == [b"open"]
