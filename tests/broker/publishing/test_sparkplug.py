from pathlib import Path
from typing import Any

import pytest

from highway.broker.publishing.sparkplug_births import is_birth
from tests.broker.harness import BrokerHarness
from tests.harness import packets


@pytest.mark.parametrize(
    ("topic", "is_one"),
    [
        (b"spBv1.0/G1/NBIRTH/E1", True),
        (b"spBv1.0/G1/DBIRTH/E1/D1", True),
        (b"spBv1.0/G1/NBIRTH/E1/D1", False),
        (b"spBv1.0/G1/DBIRTH/E1", False),
        (b"spBv1.0/G1/NDATA/E1", False),
        (b"spBv1.0/STATE/host", False),
        (b"other/G1/NBIRTH/E1", False),
        (b"spBv1.0", False),
    ],
)
def test_topics_of_birth_certificates(topic: bytes, *, is_one: bool) -> None:
    assert is_birth(topic) is is_one


@pytest.mark.parametrize("settings", [{}, {"sparkplug_certificates": True}])
def test_the_newest_certificate_is_retained_only_if_that_is_configured(
    settings: dict[str, Any], tmp_path: Path
) -> None:
    harness = BrokerHarness(tmp_path, **settings)
    node = harness.connect("node")
    for payload in (b"first", b"second"):
        node.send(packets.publish("spBv1.0/G1/NBIRTH/E1", payload) + packets.publish("spBv1.0/G1/NDATA/E1", b"data"))
    host = harness.connect5("host")
    host.subscribe(("$sparkplug/certificates/#", 0), ("spBv1.0/#", 0))
    got = [(message.topic, message.payload, message.retain) for message in host.messages()]
    certificate = ("$sparkplug/certificates/spBv1.0/G1/NBIRTH/E1", b"second", True)
    assert got == [certificate] * bool(settings)
    harness.kill()
    host = harness.connect5("host")
    host.subscribe(("$sparkplug/#", 0))
    assert len(host.messages()) == bool(settings)


def test_a_certificate_with_a_topic_name_that_would_be_too_long_is_not_retained(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, sparkplug_certificates=True)
    start = "spBv1.0/G1/NBIRTH/"
    harness.connect("node").send(packets.publish(start + "E" * (65_535 - len(start)), b"x"))
    host = harness.connect5("host")
    host.subscribe(("$sparkplug/certificates/#", 0))
    assert host.messages() == []
    assert not host.link.closed, "the client would be disconnected at each subscription"
