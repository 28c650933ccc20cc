"""Fewer topics for a bridge or sink need consent if messages wait for it, and only then."""

import pytest

from tests.harness.broker_process import wait_until
from tests.harness.publisher import publish_all
from tests.server.consent.renaming import (
    WAYS,
    advised,
    apply_quietly,
    bridge,
    command,
    database,  # noqa: F401  a fixture
    follow,
    in_log,
    in_table,
    in_web,
    leave_backlog,
    message_in_flight,
    new_site,  # noqa: F401  a fixture
    objection,
    pause,
    postgresql,  # noqa: F401  a fixture
    problems,
    publish,
    refusal,
    restart,
    resume,
    sent,
    status_when,
    to_table,
    to_web,
)
from tests.sinks.conftest import web  # noqa: F401  a fixture

# ruff: noqa: F811  the fixtures
pytestmark = pytest.mark.slow


def with_topics(web, *topics, name="old"):
    return {name: to_web(web, topics=topics)}


@pytest.fixture
def behind(new_site, web):
    """A paused sink of plant/#, for which 2 and 3 wait on plant/a, and 4 on plant/b."""
    site = new_site(sinks=with_topics(web, "plant/#"))
    leave_backlog(site)
    publish(site, 4, topic="plant/b")
    return site


@pytest.mark.parametrize("way", WAYS)
def test_the_backlog_of_a_removed_topic_is_given_up_only_with_consent(behind, web, way):
    text = objection(behind, way, sinks=with_topics(web, "plant/b"))
    assert advised(text) == ["reload", "--allow-trim"]
    follow(behind, text)
    resume(behind, "old")
    apply_quietly(behind, "start", sinks=with_topics(web, "plant/#"))
    sent(behind, "old")
    assert in_web(web) == [0, 1, 4]


@pytest.mark.parametrize("way", WAYS)
def test_after_a_start_the_other_topics_go_on_and_taking_the_edit_back_sends_the_skipped_messages(behind, web, way):
    objection(behind, "start", sinks=with_topics(web, "plant/b"))
    resume(behind, "old")
    assert in_web(web) == [0, 1, 4]
    restart(behind)
    assert "--allow-trim" in behind.reload(limits={"max_connections": 77})
    assert len(problems(behind)) == 1
    apply_quietly(behind, way, sinks=with_topics(web, "plant/#"))
    sent(behind, "old")
    assert in_web(web) == [0, 1, 4, 2, 3]


def test_two_narrowings_and_a_rename_keep_the_first_skipped_message(behind, web):
    objection(behind, "start", sinks=with_topics(web, "plant/b", "plant/c"))
    resume(behind, "old")
    pause(behind, "old")
    publish(behind, 5, topic="plant/b")
    objection(behind, "start", sinks=with_topics(web, "plant/c"))
    resume(behind, "old")
    behind.edit(sinks=with_topics(web, "plant/#", name="new"))
    assert "--allow-trim" not in command(behind, "reload", "--rename", "old", "new")
    sent(behind, "new")
    assert (sorted(in_web(web)), problems(behind)) == ([0, 1, 2, 3, 4, 5], [])


@pytest.mark.parametrize("way", WAYS)
def test_an_exclude_never_lets_its_topic_through_and_needs_consent_too(new_site, way):
    centre = new_site()
    site = new_site(bridges={"old": bridge(centre.port)})
    leave_backlog(site)
    publish(site, 4, topic="plant/b")
    text = objection(site, way, bridges={"old": bridge(centre.port, {"from": "plant/#", "exclude": ["plant/a"]})})
    follow(site, text)
    resume(site, "old")
    assert in_log(centre) == [0, 1, 4]


@pytest.mark.parametrize("way", WAYS)
def test_no_flag_is_needed_for_a_wider_filter_or_for_topics_whose_log_has_no_backlog(new_site, web, way):
    site = new_site(sinks=with_topics(web, "plant/a", "out/#"))
    leave_backlog(site)
    apply_quietly(site, way, sinks=with_topics(web, "plant/#"))
    resume(site, "old")
    assert in_web(web) == [0, 1, 2, 3]


def test_no_flag_is_needed_for_a_message_in_flight(new_site, web):
    site = new_site(sinks=with_topics(web, "plant/#"))
    sent(site, "old")
    with message_in_flight(site, web):
        apply_quietly(site, "reload", sinks=with_topics(web, "plant/b"))


@pytest.mark.parametrize("way", WAYS)
def test_no_flag_is_needed_to_remove_a_topic_that_the_target_refuses(new_site, way):
    rules = [{"allow": "publish", "topic": topic} for topic in ("plant/b", "$SYS/broker/connection/#")]
    centre = new_site(auth={"anonymous": True, "acl": rules})
    site = new_site(bridges={"old": bridge(centre.port)})
    publish(site, 0, 1, 2)
    status_when(site, "old", lambda one: one["waiting"] == 3)
    apply_quietly(site, way, bridges={"old": bridge(centre.port, {"from": "plant/b"})})
    assert sent(site, "old")["set_aside"] == 0
    centre.reload(auth={"anonymous": True})
    apply_quietly(site, way, bridges={"old": bridge(centre.port)})
    sent(site, "old")
    assert in_log(centre) == [0, 1, 2]


def test_a_bridge_with_send_interval_sends_a_last_round_of_its_former_topics(new_site):
    centre = new_site()
    site = new_site(bridges={"old": bridge(centre.port, send_interval="1h")})
    status_when(site, "old", lambda one: one["state"] == "connected")
    publish(site, 0, 1)
    apply_quietly(site, "reload", bridges={"old": bridge(centre.port, {"from": "plant/b"}, send_interval="1h")})
    wait_until(lambda: in_log(centre) == [0, 1])


def test_the_refusal_names_the_filter_and_the_number(behind, web):
    refused = refusal(behind, sinks=with_topics(web, "plant/b"))
    assert "sinks.old: it would no longer send all of plant/#, and skip up to 3 unsent messages there" in refused


def test_a_database_gets_each_skipped_row_once_and_no_other_again(new_site, database):
    site = new_site(sinks={"old": to_table(database)})
    leave_backlog(site)
    objection(site, "start", sinks={"old": to_table(database, topics=["plant/b"])})
    publish(site, 4, 5, topic="plant/b")
    resume(site, "old")
    apply_quietly(site, "reload", sinks={"old": to_table(database)})
    sent(site, "old")
    site.restart()
    sent(site, "old")
    assert in_table(database) == [0, 1, 2, 3, 4, 5]


def test_what_was_published_while_a_topic_was_excluded_is_no_backlog(new_site):
    centre = new_site()
    site = new_site(bridges={"old": bridge(centre.port)})
    leave_backlog(site)
    objection(site, "start", bridges={"old": bridge(centre.port, {"from": "plant/#", "exclude": ["plant/a"]})})
    publish(site, 100)
    resume(site, "old")
    apply_quietly(site, "reload", bridges={"old": bridge(centre.port)})
    sent(site, "old")
    assert in_log(centre) == [0, 1, 2, 3]


def test_skipped_messages_return_from_a_log_that_a_later_edit_has_left(behind, web):
    objection(behind, "start", sinks=with_topics(web, "plant/b"))
    resume(behind, "old")
    behind.reload(sinks=with_topics(web, "out/#"))
    apply_quietly(behind, "reload", sinks=with_topics(web, "plant/#"))
    sent(behind, "old")
    assert in_web(web) == [0, 1, 4, 2, 3]


def test_a_part_of_the_edit_can_be_taken_back(behind, web):
    objection(behind, "start", sinks=with_topics(web, "plant/c"))
    resume(behind, "old")
    behind.reload(sinks=with_topics(web, "plant/b", "plant/c"))
    sent(behind, "old")
    assert (in_web(web), len(problems(behind))) == ([0, 1, 4], 1)
    behind.reload(sinks=with_topics(web, "plant/a"))
    sent(behind, "old")
    assert (in_web(web), problems(behind)) == ([0, 1, 4, 2, 3], [])


@pytest.mark.sampled
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    "rules",
    [
        [{"from": "plant/#", "exclude": ["plant/a"]}, {"from": "plant/a", "max_age": "1d"}],
        [{"from": "plant/#", "exclude": ["plant/unused"]}],
    ],
    ids=["split", "unused"],
)
def test_no_flag_is_needed_if_no_waiting_message_loses_its_topic(new_site, way, rules):
    centre = new_site()
    site = new_site(bridges={"old": bridge(centre.port)})
    leave_backlog(site)
    apply_quietly(site, way, bridges={"old": bridge(centre.port, *rules)})
    resume(site, "old")
    assert in_log(centre) == [0, 1, 2, 3]


@pytest.mark.parametrize("way", WAYS)
def test_a_removed_name_can_be_used_for_other_topics(new_site, web, way):
    site = new_site(sinks=with_topics(web, "plant/#"))
    sent(site, "old")
    site.reload(sinks={})
    publish(site, 0)
    apply_quietly(site, way, sinks=with_topics(web, "out/#"))


def test_a_name_that_returns_with_fewer_topics_keeps_the_backlog_that_it_has_left(behind, web):
    objection(behind, "start", sinks={})
    behind.reload(sinks=with_topics(web, "plant/b"))
    (problem,) = problems(behind)
    assert "no longer sends all of plant/#" in problem


def test_a_backlog_beyond_the_search_counts_as_skipped(new_site, web):
    site = new_site(sinks=with_topics(web, "plant/#"))
    sent(site, "old")
    pause(site, "old")
    publish_all(site.port, "plant/b", [b""] * 100_001)
    assert "up to 1 unsent message" in refusal(site, sinks=with_topics(web, "plant/b"))
