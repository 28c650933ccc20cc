"""A renamed bridge sends and fetches what has waited for its old name."""

import re

import pytest

from tests.bridge.conftest import wait_until_subscribed
from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.server.consent.renaming import (
    WAYS,
    advised,
    apply_quietly,
    bridge,
    command,
    follow,
    in_log,
    leave_backlog,
    new_site,  # noqa: F401  a fixture
    objection,
    pause,
    publish,
    refusal,
    resume,
    sent,
    status_when,
)

# ruff: noqa: F811  the fixture
pytestmark = pytest.mark.slow
RENAME = ["reload", "--rename", "old", "new"]
FETCH = {"from": "out/#", "direction": "in"}


@pytest.fixture
def centre(new_site):
    return new_site()


@pytest.mark.parametrize("way", WAYS)
def test_the_backlog_arrives_once(new_site, centre, way):
    section = bridge(centre.port)
    site = new_site(bridges={"old": section})
    leave_backlog(site)
    text = objection(site, way, bridges={"new": section})
    assert advised(text) == RENAME
    publish(site, 4)
    if way == "start":
        sent(site, "new")
    follow(site, text)
    publish(site, 5)
    resume(site, "new")
    assert sorted(in_log(centre)) == [*range(6)]


@pytest.mark.parametrize("way", WAYS)
def test_collected_messages_arrive_once(new_site, centre, way):
    section = bridge(centre.port, send_interval="1h")
    site = new_site(bridges={"old": section})
    publish(site, 0)
    pause(site, "old")
    publish(site, 1, 2)
    follow(site, objection(site, way, bridges={"new": section}))
    command(site, "bridge", "resume", "new")
    status_when(site, "new", lambda one: one["state"] == "connected")
    site.reload()  # ends the round
    sent(site, "new")
    assert in_log(centre) == [0, 1, 2]


def test_a_successor_that_excludes_a_topic_is_narrower(new_site, centre):
    def section(*excluded):
        return bridge(centre.port, {"from": "plant/#", "exclude": list(excluded)})

    site = new_site(bridges={"old": section("plant/x/#")})
    leave_backlog(site)
    assert advised(refusal(site, bridges={"new": section("plant/x/1")})) == RENAME
    assert advised(refusal(site, bridges={"new": section("plant/x/#", "plant/a")})) == [*RENAME, "--allow-trim"]
    assert "new lacks some of its topics" in refusal(site, *RENAME[1:])


@pytest.mark.sampled
@pytest.mark.parametrize(("way", "reloads_first"), [("reload", False), ("start", False), ("start", True)])
def test_commands_arrive_once_the_successor_has_the_client_id(new_site, centre, way, reloads_first):
    section = bridge(centre.port, FETCH)
    site = new_site(bridges={"old": section})
    wait_until_subscribed(centre)
    publish(centre, 0, topic="out/a")
    wait_until(lambda: in_log(site, "out/#") == [0])
    pause(site, "old")
    publish(centre, 1, 2, topic="out/a")
    text = objection(site, way, bridges={"new": section})
    if way == "start":
        wait_until(lambda: sum(one["subscriptions"] > 1 for one in ask(centre, "sessions")) == 2)
    publish(centre, 3, topic="out/a")
    if way == "start":
        wait_until(lambda: in_log(site, "out/#") == [0, 3])
    client_id = re.search(r"`client_id: (\S+)`", text)[1]
    assert f"add `client_id: {client_id}` to bridge new" in refusal(site, *advised(text)[1:])
    site.edit(bridges={"new": section | {"client_id": client_id}})
    if reloads_first:
        site.reload()
        status_when(site, "new", lambda one: one["state"] == "connected")
    follow(site, text)
    command(site, "bridge", "resume", "new")
    publish(centre, 4, topic="out/a")
    wait_until(lambda: {2, 4} <= set(in_log(site, "out/#")))
    assert sorted(in_log(site, "out/#")) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("way", WAYS)
def test_a_fetching_bridge_that_keeps_its_client_id_needs_no_flag(new_site, centre, way):
    section = bridge(centre.port, FETCH, client_id="gateway")
    site = new_site(bridges={"old": section})
    wait_until_subscribed(centre)
    publish(centre, 0, topic="out/a")
    wait_until(lambda: in_log(site, "out/#") == [0])
    pause(site, "old")
    publish(centre, 1, 2, topic="out/a")
    apply_quietly(site, way, bridges={"new": section})
    wait_until(lambda: 2 in in_log(site, "out/#"))
    assert in_log(site, "out/#") == [0, 1, 2]


@pytest.mark.parametrize("way", WAYS)
def test_incoming_dead_letters_belong_to_the_new_name(new_site, centre, way):
    section = bridge(centre.port, FETCH, client_id="gateway")
    site = new_site(bridges={"old": section}, limits={"max_topic_levels": 2})
    wait_until_subscribed(centre)
    publish(centre, 7, topic="out/too/deep")
    status_when(site, "old", lambda one: one["set_aside_incoming"])
    follow(site, objection(site, way, bridges={"new": section}, limits={}))
    assert [one["topic"] for one in ask(site, "bridges/new")["set_aside_incoming"]] == ["out/too/deep"]
    command(site, "bridge", "retry", "new")
    assert in_log(site, "out/#") == [7]
