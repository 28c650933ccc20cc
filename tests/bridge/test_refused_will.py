"""A broker that refuses a login because of its will, as AWS IoT Core does without `iot:RetainPublish`."""

import re

import pytest

from tests.bridge.conftest import first_error
from tests.harness import packets5
from tests.harness.broker_process import ROOT
from tests.harness.fake_broker import FakeBroker

pytestmark = pytest.mark.slow

NOT_AUTHORIZED, SERVER_UNAVAILABLE = 0x87, 0x88


def has_retained_will(connect):
    return connect[7] & 0x20


@pytest.mark.sampled
@pytest.mark.parametrize(("protocol", "refusal"), [(5, NOT_AUTHORIZED), (5, "close"), ("3.1.1", 5), ("3.1.1", "close")])
def test_the_error_names_the_will_and_the_remedy(new_gateway, protocol, refusal):
    with FakeBroker() as cloud:
        cloud.greet = lambda connect: refusal if has_retained_will(connect) else 0
        error = first_error(new_gateway(cloud.port, protocol=protocol, state_topic="site7/state"))
    assert "retained will on site7/state" in error
    assert "`notifications: local`" in error


@pytest.mark.parametrize(("notifications", "refusal"), [("local", NOT_AUTHORIZED), ("both", SERVER_UNAVAILABLE)])
def test_a_refusal_that_no_will_has_caused_names_none(new_gateway, notifications, refusal):
    with FakeBroker() as cloud:
        cloud.greet = lambda _: refusal
        assert "will" not in first_error(new_gateway(cloud.port, notifications=notifications))


def test_the_settings_of_the_guide_for_aws_retain_nothing(new_gateway, monkeypatch):
    cell = re.search(r"^\| AWS IoT Core .*?\|(.*?)\|", (ROOT / "docs" / "bridges.md").read_text(), re.MULTILINE)[1]
    settings = dict(re.findall(r"`(\w+): (\w+)`", cell))
    published, parse = [], packets5.parse_publish

    def record(*packet):
        published.append(parse(*packet))
        return published[-1]

    monkeypatch.setattr(packets5, "parse_publish", record)
    with FakeBroker() as cloud:
        cloud.greet = lambda connect: NOT_AUTHORIZED if has_retained_will(connect) else 0
        gateway = new_gateway(cloud.port, **settings)
        gateway.process.client("sensor").publish("plant/a", b"21", retain=True)
        gateway.wait_for(lambda status: status["acknowledged"])
    assert {(message.payload, message.retain) for message in published} == {(b"21", False)}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("protocol", "refusal", "is_named"),
    [(5, "close", True), (5, 0x84, True), (5, NOT_AUTHORIZED, False), ("3.1.1", "close", False)],
)
def test_the_error_names_the_protocol_if_the_broker_may_lack_mqtt_5(new_gateway, protocol, refusal, is_named):
    with FakeBroker() as other:
        other.greet = lambda _: refusal
        assert ("`protocol: 3.1.1`" in first_error(new_gateway(other.port, protocol=protocol))) == is_named
