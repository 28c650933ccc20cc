"""A lost node or NATS server is a finding, which one node notifies. A restart or a clean stop is none."""

import pytest

from highway.server.cluster.roster import Membership, joined
from highway.server.health.kinds import ProblemKind
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.server.health import examples
from tests.server.health.running_site import Site
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = IGNORE_PGPY

MEMBERSHIPS = {"retired": Membership("a", 1, has_stopped=True), "lost": Membership("b", 2), "running": Membership("c")}


@pytest.mark.parametrize(
    ("more", "place", "replaced"),
    [
        ({}, "a", "retired"),
        ({}, "b", "lost"),
        ({}, "new machine", "lost"),
        ({}, "c", "lost"),
        ({"restarting": Membership("d", 3, has_stopped=True)}, "new container", "restarting"),
        ({"just killed": Membership("d")}, "new container", "just killed"),
    ],
)
def test_a_starting_node_takes_its_own_membership_or_the_one_vacated_last(more, place, replaced):
    before = MEMBERSHIPS | more
    after = joined(before, "new", place, absent=before.keys() - {"running"})
    assert before.keys() ^ after.keys() == {"new", replaced}


@pytest.fixture
def site(tmp_path, monkeypatch):
    with Site(tmp_path, monkeypatch) as site:
        yield site


def wait_for_roster(site, count):
    """Wait until the cluster has so many members, and exactly these are in the roster."""

    def is_settled():
        members = {site.core.storage.node, *site.core.storage.cluster.others()}
        memberships = site.health._roster._memberships()
        return len(members) == count and members == {
            node for node, membership in memberships.items() if membership.left_ms is None
        }

    wait_until(lambda: site.call(is_settled))


def expire_lease(site, node):
    cluster = site.core.storage.cluster
    site.call(lambda: cluster.start(cluster.nodes.expel(node, "its lease has expired")))


def test_only_a_killed_node_that_stays_away_is_lost_and_for_a_day_at_most(site, tmp_path, monkeypatch):
    site.start_as_node()
    with site.other_node("retired"):
        wait_for_roster(site, 2)
    wait_for_roster(site, 1)
    assert not site.found(ProblemKind.LOST_NODE)

    (tmp_path / "second").mkdir()
    second = BrokerProcess(tmp_path / "second", topics=site.config["topics"], storage=site.config["storage"]).start()
    try:
        wait_for_roster(site, 2)
        (first_run,) = site.core.storage.cluster.others()
        second.kill()
        second.start()
        wait_until(lambda: first_run not in site.health._roster._memberships())
        expire_lease(site, first_run)
        wait_for_roster(site, 2)
        assert not site.found(ProblemKind.LOST_NODE)
        (second_run,) = site.core.storage.cluster.others()  # once it is killed, it may be expelled at any time
    finally:
        second.kill()
    expire_lease(site, second_run)
    wait_for_roster(site, 1)
    (finding,) = site.found(ProblemKind.LOST_NODE)
    assert str(second.data) in finding.text
    monkeypatch.setattr("highway.server.cluster.roster.KEEP_MS", 0)
    assert not site.found(ProblemKind.LOST_NODE)


def test_the_restart_of_another_node_neither_clears_a_loss_nor_repeats_it(site, monkeypatch):
    monkeypatch.setattr(ProblemKind.LOST_NODE.row, "notify_after_s", 0)
    monkeypatch.setattr("highway.server.health.problems.CALM_S", (600,))
    with examples.lost_node(site) as words:
        wait_until(lambda: site.settled_mails(words))
        site.restart()
        wait_for_roster(site, 1)
        assert site.found(ProblemKind.LOST_NODE)
        assert len(site.settled_mails(words)) == 1


def test_one_node_notifies_of_a_silent_server_and_the_next_leader_gives_the_all_clear(site, monkeypatch):
    monkeypatch.setattr(ProblemKind.SILENT_SERVER.row, "notify_after_s", 0)
    with examples.silent_server(site) as words:
        wait_until(lambda: site.settled_mails(words))
        site.enter_context(site.other_node("second"))
        site.stop()
    wait_until(lambda: site.mails("answers again"))
    site.close()
    assert (len(site.mails(words)), len(site.mails("answers again"))) == (1, 1)


def test_a_dead_server_is_found_without_monitors(site, monkeypatch):
    monkeypatch.setattr("highway.jetstream.engine._CHECK_S", 0.2)
    ports = [free_port() for _ in range(3)]
    servers = [site.new_nats_server(cluster_port=port, cluster_ports=ports) for port in ports]
    site.start(storage={"engine": "jetstream", "servers": [server.url for server in servers], "replicas": 3})
    servers[2].stop()
    wait_until(lambda: [one.subject for one in site.found(ProblemKind.SILENT_SERVER)] == [servers[2].name], every=0.2)
    servers[2].start()
    wait_until(lambda: not site.found(ProblemKind.SILENT_SERVER), every=0.2)
