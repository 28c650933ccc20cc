"""An operator follows the advice of a bridge whose target disconnects at each waiting message."""

import re

import pytest

from tests.bridge.messages import numbers, publish
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.fake_broker import FakeBroker

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("protocol", ["3.1.1", 5])
def test_the_command_of_the_health_problem_skips_the_bad_messages_and_keeps_them(new_gateway, protocol):
    with FakeBroker(lambda payload: "close" if payload == b"bad" else 0) as other:
        gateway = new_gateway(other.port, protocol=protocol)
        data = "--data-dir", gateway.process.data
        for topic in ("plant/a", "plant/b", "plant/c"):
            publish(gateway.process, topic, *[b"bad"] * 10)
        gateway.wait_for(lambda status: status["waiting"] == 30)
        commands = []

        def has_advice():
            commands.extend(re.findall(r"Bridge up.* with: highway (.+)", highway("status", *data).out.decode()))
            return commands

        wait_until(has_advice)
        assert highway(*commands[0].split(), *data).code == 0
        publish(gateway.process, "plant/a", *numbers(3))
        status = gateway.wait_until_sent()
        assert (other.received[-3:], status["set_aside"], status["error"]) == (numbers(3), 30, None)

        other.answer = lambda _: 0
        other.received.clear()
        gateway.command("retry", "up")
        assert gateway.wait_until_sent()["set_aside"] == 0
        assert other.received == [b"bad"] * 30
