"""Removing a bridge or sink needs consent if messages wait for it, and only then."""

import json

import pytest

from highway.foundations.stored_keys import FORWARDING_POSITION
from highway.storage.checking.directory_view import look_at
from tests.harness.broker_process import wait_until
from tests.harness.fault_proxy import FaultProxy
from tests.harness.http import ask
from tests.server.consent.renaming import (
    COLUMNS,
    WAYS,
    advised,
    apply_quietly,
    bridge,
    follow,
    in_log,
    in_web,
    leave_backlog,
    message_in_flight,
    new_site,  # noqa: F401  a fixture
    objection,
    pause,
    problems,
    publish,
    refusal,
    resume,
    sent,
    sink,
    status_when,
    to_web,
)
from tests.sinks.conftest import web  # noqa: F401  a fixture

# ruff: noqa: F811  the fixtures
pytestmark = pytest.mark.slow
FETCH = {"from": "commands/#", "direction": "in"}
# The last release passes each stored key to `ForwarderState`, which fails for an unknown one.
MEMORY_KEYS = """created_ms is_paused subscriptions lost counts client_ids upgraded_ms sought_ms sought_logs marked_as receipt
peers owes_retained filter_periods seek_times_ms sought_offsets rejections"""


@pytest.mark.parametrize("way", WAYS)
def test_a_backlog_is_given_up_only_with_consent_and_its_position_stays(new_site, web, way):
    section = to_web(web)
    site = new_site(sinks={"old": section})
    leave_backlog(site)
    text = objection(site, way, sinks={})
    assert advised(text) == ["reload", "--allow-trim"]
    follow(site, text)
    apply_quietly(site, "start")  # the stored position is no sign of an edit
    site.reload(sinks={"old": section})
    resume(site, "old")
    assert in_web(web) == [0, 1, 2, 3]


def test_after_a_start_a_removed_bridge_waits_without_running_or_blocking_reloads(new_site):
    centre = new_site()
    site = new_site(bridges={"old": bridge(centre.port)})
    publish(site, 0)
    sent(site, "old")
    centre.kill()
    publish(site, 1)
    objection(site, "start", bridges={})
    centre.start()
    site.restart()
    assert "--allow-trim" in site.reload(limits={"max_connections": 77})
    assert (len(problems(site)), ask(site, "bridges"), in_log(centre)) == (1, [], [0])
    apply_quietly(site, "reload", bridges={"old": bridge(centre.port)})
    sent(site, "old")
    assert in_log(centre) == [0, 1]


def test_a_successor_that_is_added_after_the_start_is_advised(new_site, web):
    section = to_web(web, start="latest")
    site = new_site(sinks={"old": section})
    leave_backlog(site)
    objection(site, "start", sinks={})
    text = site.reload(sinks={"new": section})
    assert advised(text) == ["reload", "--rename", "old", "new"]
    follow(site, text)
    sent(site, "new")
    assert in_web(web) == [0, 1, 2, 3]


@pytest.mark.parametrize("way", WAYS)
def test_without_a_backlog_no_edit_needs_a_flag(new_site, web, way):
    centre = new_site()
    sinks = {"idle": to_web(web), "paused": to_web(web), "unused": to_web(web, topics=["out/#"])}
    site = new_site(sinks=sinks, bridges={"old": bridge(centre.port), "fetching": bridge(centre.port, FETCH)})
    publish(site, 0)
    for name in ("idle", "paused", "old"):
        sent(site, name)
    pause(site, "paused")
    apply_quietly(site, way, sinks={}, bridges={"new": bridge(centre.port)})


@pytest.mark.parametrize("way", WAYS)
def test_a_sink_that_keeps_its_name_needs_no_flag_for_another_target(new_site, web, way):
    site = new_site(sinks={"old": to_web(web)})
    leave_backlog(site)
    apply_quietly(site, way, sinks={"old": to_web(web) | {"http": {"url": f"{web.url}/other"}}})
    resume(site, "old")
    assert in_web(web) == [0, 1, 2, 3]


def test_a_message_in_flight_needs_a_flag_only_if_a_successor_appears(new_site, web):
    site = new_site(sinks={"old": to_web(web)})
    sent(site, "old")
    with message_in_flight(site, web):
        assert advised(refusal(site, sinks={"new": to_web(web)})) == ["reload", "--rename", "old", "new"]
        apply_quietly(site, "reload", sinks={"unrelated": to_web(web, topics=["out/#"])})


@pytest.mark.sampled
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("other_keys", [{}, {"timeout": "2m"}])
def test_a_sink_without_a_backlog_is_renamed_only_with_a_flag(new_site, web, way, other_keys):
    site = new_site(sinks={"old": to_web(web)})
    publish(site, 0)
    sent(site, "old")
    text = objection(site, way, sinks={"new": to_web(web) | other_keys})
    assert ("it would repeat messages" if way == "reload" else "it would write everything again") in text
    follow(site, text)
    publish(site, 1)
    wait_until(lambda: in_web(web)[-1] == 1)
    assert in_web(web) == [0, 1]


@pytest.mark.parametrize("way", WAYS)
def test_a_sink_that_is_renamed_and_gets_a_token_repeats_nothing(new_site, web, way, tmp_path):
    site = new_site(sinks={"old": to_web(web)})
    publish(site, 0)
    sent(site, "old")
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text("secret")
    target = {"url": web.url, "token": {"file": str(tmp_path / "token")}}
    follow(site, objection(site, way, sinks={"new": to_web(web) | {"http": target}}))
    publish(site, 1)
    wait_until(lambda: in_web(web)[-1] == 1)
    assert in_web(web) == [0, 1]


@pytest.mark.parametrize("way", WAYS)
def test_a_new_name_with_another_target_is_no_rename(new_site, web, way):
    site = new_site(sinks={"old": to_web(web)})
    publish(site, 0)
    sent(site, "old")
    apply_quietly(site, way, sinks={"new": to_web(web) | {"http": {"url": f"{web.url}/other"}}})
    sent(site, "new")
    assert in_web(web) == [0, 0]


@pytest.mark.parametrize("added", ["at once", "later"])
def test_a_sink_for_another_target_runs_while_a_removed_one_waits(new_site, web, added):
    site = new_site(sinks={"old": to_web(web)})
    leave_backlog(site)
    other = {"new": sink(http={"url": f"{web.url}/other"}, columns=COLUMNS)}
    text = objection(site, "start", sinks=other if added == "at once" else {}) + site.reload(sinks=other)
    assert "doesn't start" not in text
    sent(site, "new")
    assert in_web(web) == [0, 1, 0, 1, 2, 3]
    assert "no longer has sink old" in "".join(problems(site))


def test_a_message_in_flight_needs_no_flag_for_a_sink_that_fills_another_target(new_site, web):
    site = new_site(sinks={"old": to_web(web)})
    sent(site, "old")
    with message_in_flight(site, web):
        apply_quietly(site, "reload", sinks={"new": sink(http={"url": f"{web.url}/other"})})


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("new_names", [[], ["new"]])
def test_other_topics_of_its_log_are_no_backlog_and_no_repeat(new_site, web, way, new_names):
    section = to_web(web, topics=["plant/door"])
    site = new_site(sinks={"old": section})
    pause(site, "old")
    publish(site, 0, 1)
    apply_quietly(site, way, sinks=dict.fromkeys(new_names, section))


@pytest.mark.parametrize("way", WAYS)
def test_one_message_behind_other_topics_is_a_backlog(new_site, web, way):
    site = new_site(sinks={"old": to_web(web, topics=["plant/door"])})
    pause(site, "old")
    publish(site, *range(3000))
    publish(site, 0, topic="plant/door")
    assert "--allow-trim" in objection(site, way, sinks={})


def test_a_sink_that_fails_or_has_dead_letters_does_not_keep_up(new_site, web):
    site = new_site(sinks={"old": to_web(web)})
    web.answer = lambda _: (500, {})
    publish(site, 0)
    status_when(site, "old", lambda one: one["error"])
    assert "up to 1 unsent message" in refusal(site, sinks={})
    web.answer = lambda _: (200, {})
    publish(site, None)
    assert sent(site, "old")["set_aside"] == 1
    assert "up to 1 unsent message" in refusal(site)


@pytest.mark.parametrize("way", WAYS)
def test_a_bridge_with_send_interval_needs_no_flag_and_sends_a_last_round(new_site, way):
    centre = new_site()
    site = new_site(bridges={"old": bridge(centre.port, send_interval="1h")})
    status_when(site, "old", lambda one: one["state"] == "connected")
    publish(site, 0, 1)
    assert ask(site, "bridges/old")["lag_records"]
    apply_quietly(site, way, bridges={})
    assert in_log(centre) == [0, 1]


def test_a_last_round_that_fails_is_reported(new_site):
    centre = new_site()
    with FaultProxy(centre.port) as proxy:
        site = new_site(bridges={"old": bridge(proxy.port, send_interval="1h")})
        status_when(site, "old", lambda one: one["state"] == "connected")
        proxy.stall()
        publish(site, 0, 1)
        site.reload(bridges={})
    wait_until(lambda: problems(site))
    assert "no longer has bridge old" in problems(site)[0]


def test_a_rename_stores_no_key_that_the_previous_release_cannot_load(new_site, web):
    site = new_site(sinks={"old": to_web(web)})
    leave_backlog(site)
    follow(site, refusal(site, sinks={"new": to_web(web)}))
    assert site.stop() == 0
    stored = json.loads(look_at(site.data).recovered.meta.get(FORWARDING_POSITION + b"new"))
    assert stored.keys() == set(MEMORY_KEYS.split())
