"""A denied message is logged and counted, whichever way it came in."""

from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from tests.broker.bundles import ENTRIES, bundled, send, stored
from tests.broker.harness import BrokerHarness

ACL = tuple(AclRule(True, frozenset({Permission.PUBLISH}), topic) for topic in (b"a/allowed/#", b"nowhere"))


def lines(caplog):
    return [(record.message, record.about["topic"]) for record in caplog.records if record.levelname == "WARNING"]


def test_the_denied_messages_of_a_bundle(tmp_path, caplog):
    harness = BrokerHarness(tmp_path, ENTRIES, acl=ACL, max_topic_levels=2)
    bundle = bundled(1, 2, 3) + bundled(4, 5, topic=b"nowhere") + bundled(6, topic=b"a/allowed")
    assert send(harness, bundle + bundled(7, topic=b"a/allowed/deep")) == 0x87
    assert stored(harness) == [b"6"]
    counters = harness.broker.core.counters
    assert (counters.acl_denied, counters.dropped_unmatched) == (3, 2)
    assert lines(caplog) == [
        ("publish denied by the access rules", "a/1"),
        ("publish denied: no topic entry matches", "nowhere"),
        ("publish refused: topic name invalid", "a/allowed/deep"),
    ]


@pytest.mark.parametrize("topic", ["a/allowed", "a/denied"])
def test_a_will_that_is_denied_at_the_login_or_later(tmp_path, caplog, topic):
    harness = BrokerHarness(tmp_path, ENTRIES, acl=ACL, acl_drops_wills=True)
    device = harness.connect5("device", will=(topic, b"gone", 1, False))
    harness.broker.reconfigure(replace(harness.broker.core.settings, acl=()))
    device.drop()
    assert harness.broker.core.counters.acl_denied == 1
    assert lines(caplog) == [("will dropped: denied by the access rules", topic)]
