"""The faults that the delivery model has found on a cluster, each as the shortest run that shows it.

The step `route` sends the next connections to certain nodes. Node 0 is the oldest, and inherits the sessions at a start.
"""

from contextlib import closing

import pytest

from highway.broker.cluster import group_cursor
from tests.broker.model import trace
from tests.broker.model.site import layout
from tests.harness import packets5
from tests.jetstream.harness import SHIPPED
from tests.jetstream.model.cluster_site import ClusterSite
from tests.jetstream.model.streams import Stream

PUBLISH = "publish", list(layout.TOPICS)
SLEEPING_WORKER = ("subscriber_returns", "clerk"), ("subscriber_leaves", "clerk", "disconnect")


def repeat(setup, *steps):
    trace.repeat(setup, *steps, kind=ClusterSite)


def entry(how, topic_filter, log):
    return "add_entry", how, 0, topic_filter, log, "SAFE", "keep", 0


@pytest.fixture(autouse=True)
def _shipped_timeouts(monkeypatch):
    for constant in SHIPPED:
        monkeypatch.setattr(*constant)


@pytest.fixture
def site():
    with closing(ClusterSite()) as site:
        yield site


# A node has only a part of a group.


@pytest.mark.parametrize("until", ["latest", "past", "soon"])
def test_a_groups_replay_ends_after_its_messages(until):
    repeat({}, PUBLISH, ("export", layout.EVERYTHING, "$share", until, "reads"))


def test_a_new_worker_gets_the_log_that_a_restart_has_added():
    repeat(
        {},
        *SLEEPING_WORKER,
        entry("restart", "s/0/#", "north"),
        PUBLISH,
        ("wait", 40, 25),
        ("route", 1),
        ("subscriber_returns", "temp"),
    )


def test_a_new_worker_gets_a_former_log_of_a_group_that_a_restart_has_named():
    repeat(
        {},
        entry("reload", layout.EVERYTHING, "north"),
        *SLEEPING_WORKER,
        PUBLISH,
        entry("reload", layout.EVERYTHING, "south"),
        ("wait", 40, 25),
        ("name_group", "restart", True),
        ("route", 1),
        ("subscriber_returns", "temp"),
    )


@pytest.mark.parametrize("plugins", [False, True])
@pytest.mark.parametrize("ending", ["reads", "reconnects", "leaves"])
def test_a_groups_history_waits_only_for_a_member_that_has_asked_for_it(ending, plugins):
    repeat({"plugins": plugins}, PUBLISH, PUBLISH, ("route", 0, 1), ("import_history", layout.EVERYTHING, ending))


@pytest.mark.parametrize("has_moving_sessions", [False, True])
def test_a_group_continues_soon_when_nobody_wants_its_history_any_more(site, monkeypatch, has_moving_sessions):
    monkeypatch.setattr(group_cursor, "MAX_HELD_BACK", 2)
    if has_moving_sessions:
        site.harness.storage.cluster.released_clients = lambda min_age_s=0: [] if min_age_s else ["sensor"]
    for step in (PUBLISH, PUBLISH, ("route", 0, 1, 0)):
        site.do(*step)
    importer, helper = site.connect("importer", receive_maximum=1), site.connect(layout.HELPER)
    assert importer.subscribe(("$share/import/$replay/earliest/s/#", 1))
    assert helper.subscribe(("$share/import/s/#", 1))
    site.do("publish", ["s/0/a"])
    assert helper.read(patience_s=6) == []
    importer.close()
    assert [packet.payload for packet in helper.read(patience_s=3.5)] == [b"8"]


def test_offline_groups_cost_no_writes_at_a_takeover(site):
    for step in (*SLEEPING_WORKER, ("stop", "restart", "NOTHING", 2), ("wait", 1.1)):
        site.do(*step)
    acquisitions = site.harness.world.streams["KV_HW_owners"]
    before = [one for one in acquisitions.messages.values() if b"[" in one.data]
    site.do("stop", "restart", "NOTHING", 2)
    assert before
    assert [one for one in acquisitions.messages.values() if b"[" in one.data] == before


@pytest.mark.parametrize("route", [(0, 0, 0, 1), (0, 1, 0, 1), (1, 1, 0, 0)])
def test_a_group_ends_when_its_last_member_starts_clean_at_another_node(route):
    """Otherwise the next group of that name continues its position."""
    repeat({}, PUBLISH, *[("route", *route), ("import_history", layout.EVERYTHING, "reads")] * 2)


# Handovers.


def test_a_login_that_has_waited_for_a_node_does_not_replace_a_newer_connection(site):
    home = site.harness.nodes[0]
    site.do("route", 0, 1, 0)
    options = {"clean_start": False, "session_expiry_interval": 100}
    site.connect("sensor", **options).close()
    client = home.storage.link.connection._client  # for a moment, it doesn't listen to the other nodes
    takers, client.takers = client.takers, {one: take for one, take in client.takers.items() if "hw.node." not in one}
    older = site.harness.unsettled(packets5.connect("sensor", **options))
    site.wait(0.5)
    newer = site.connect("sensor", **options)
    assert not older.link.written
    client.takers |= takers
    site.wait(1)
    assert newer.is_open
    assert packets5.parse_connack(*older.take()[0]).reason_code == 0x88


@pytest.mark.parametrize("name", ["clerk", "archive"])
def test_a_reader_from_another_node_is_told_of_a_former_log_that_was_emptied(name):
    repeat(
        {},
        ("add_entry", "reload", 0, "s/0/#", "north", "SAFE", "delete", 0),
        ("route", 0, 1, 1),
        ("subscriber_returns", name),
        ("subscriber_leaves", name, "disconnect"),
        ("subscriber_returns", "display"),  # so node 1 matches the messages against its own filters
        PUBLISH,
        entry("reload", layout.EVERYTHING, "south"),
        ("wait", 61, 1.1),
        entry("reload", "s/7/#", "west"),  # the nodes forget the former log
        ("route", 1),
        ("subscriber_returns", name),
    )


def test_will_grace_outlasts_the_session_of_a_device_that_returns_to_another_node():
    connect = "device_connects", "door", True, 0, 1, 1
    repeat({}, connect, ("stop", "restart", "NOTHING", 2), ("route", 1), connect)


# The servers.


def test_a_batch_may_expire_while_all_nodes_are_dead():
    repeat({}, ("publish", ["s/0/a", "s/0/b", "s/1/a", "s/1/b"], "plain"), ("stop", "kill", "NOTHING", 120))


def test_messages_that_expire_during_a_refresh_are_no_outage(site, monkeypatch):
    select, emptied = Stream.select, []

    def expiring(stream, query):
        if stream.config["name"] == "HW_log-other" and stream.messages and 1 not in stream.messages:
            emptied.extend(stream.messages)
            stream.messages = {}
        return select(stream, query)

    for step in (PUBLISH, ("wait", 10), PUBLISH):
        site.do(*step)
    monkeypatch.setattr(Stream, "select", expiring)
    site.do("wait", 48, 2.1, 2.1, 10)
    assert emptied
    assert all(node.storage.logs["other"].is_empty for node in site.harness.nodes)
