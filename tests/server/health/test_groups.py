"""The findings about groups and copied sequence numbers. test_kinds.py follows each of them to the status."""

import pytest

from highway.broker.delivery.groups import cursor
from highway.server.health import groups, publishers
from highway.server.health.kinds import ProblemKind
from tests.broker.harness import BrokerHarness
from tests.broker.workers import GROUP, publish, skip, worker
from tests.harness import packets5
from tests.server.health.examples import DENYING, EXAMPLES, member


def texts(findings):
    return [finding.text for finding in findings]


def test_only_a_few_stuck_groups_are_named(tmp_path):
    names = [f"$share/{number}/jobs/#" for number in range(5)]
    harness = BrokerHarness(tmp_path, named_groups=dict.fromkeys(map(str.encode, names)))
    publish(harness, [0])
    for _ in range(3):
        assert not texts(groups.stuck(harness.broker))
        for name in names:
            worker(harness, group=name).drop()
    harness.settle()
    *named, rest = texts(groups.stuck(harness.broker))
    assert named[2].endswith("run: highway groups skip '$share/2/jobs/#' --log other --offset 0")
    assert rest == "Further stuck groups: 2; see: highway groups list"


def test_an_operator_s_skip_is_no_finding_and_a_full_list_is_a_lower_bound(tmp_path):
    harness = BrokerHarness(tmp_path, named_groups={GROUP.encode(): 1})
    publish(harness, range(30))
    skip(harness)
    assert not texts(groups.skipped(harness.broker))
    for _ in range(25):
        worker(harness).drop()
    (text,) = texts(groups.skipped(harness.broker))
    assert "has skipped at least 20 messages" in text
    assert "--from 25 " in text


@pytest.mark.slow
def test_a_group_at_its_limit_says_that_it_waits_and_an_unnamed_one_says_nothing(site, monkeypatch):
    monkeypatch.setattr(cursor, "MAX_HELD_BACK", 2)
    monkeypatch.setattr(groups, "MAX_HELD_BACK", 2)
    with EXAMPLES[ProblemKind.GROUP_HOLDS_BACK](site), member(site) as client:
        site.publish({}, {}, topic="meter/secret")
        client.ping()
        (text,) = texts(site.found(ProblemKind.GROUP_HOLDS_BACK))
        assert "holds back 2 messages" in text
        assert "That is the limit, so the whole group waits" in text
        site.write(auth=DENYING)
        site.command("reload")
        assert not site.found(ProblemKind.GROUP_HOLDS_BACK)


def test_only_the_latest_clients_with_copied_sequences_are_named(tmp_path):
    harness = BrokerHarness(tmp_path)
    numbered = {"user_property": [("producer", "hall"), ("sequence", "1")]}
    for _ in range(2):
        harness.connect5("sensor").send(packets5.publish("site/hall", b"30", **numbered))
    assert not texts(publishers.copied_sequences(harness.broker))
    for number in range(5):
        harness.connect5(f"relay-{number}").send(packets5.publish("commands/vent", b"open", **numbered))
    latest, _, _, rest = texts(publishers.copied_sequences(harness.broker))
    assert latest.startswith("Client relay-4 has reused")
    assert rest == "Further clients that reuse sequence numbers: 2"
