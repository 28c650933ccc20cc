"""`highway sessions drop --user` and its route, on one broker."""

import json

import pytest

from highway.cli.console.exits import Exit
from highway.server.http.routes.user_sessions import MAX_LISTED
from tests.harness.access import SiteBroker, add_users
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.http import ask, request
from tests.harness.stored_state import copy_session

pytestmark = pytest.mark.slow


@pytest.fixture
def logins(tmp_path):
    return add_users(tmp_path / "passwd", "acme", "acme-1", "acme-2", "other")


@pytest.fixture
def site(tmp_path, logins):
    """Each user has an offline session with its name as the client id, and so has an anonymous client."""
    with SiteBroker(tmp_path, auth={"password_file": "passwd", "anonymous": True}) as broker:
        for name, login in (*logins.items(), ("anonymous", {})):
            broker.client(name, clean=False, **login).disconnect()
        yield broker


def clients_at(broker):
    return {session["client"] for session in ask(broker, "sessions")}


def drop(broker, pattern, *words):
    return broker.run("sessions", "drop", "--user", pattern, *words)


def test_a_preview_changes_nothing_and_a_drop_survives_a_kill(site, logins):
    page = site.client("page", **logins["acme-1"])
    assert drop(site, "acme-*").out.decode().splitlines() == [
        "USER    CLIENT  STATE",
        "acme-1  acme-1  offline",
        "acme-1  page    online",
        "acme-2  acme-2  offline",
        "nothing was changed; --apply drops 3 sessions (1 online)",
    ]
    preview = json.loads(drop(site, "acme-*", "--json").out)
    assert preview.items() >= {"user": "acme-*", "applied": False, "count": 3, "online": 1}.items()
    page.ping()

    done = drop(site, "acme-*", "--apply", "--json")

    assert (done.code, json.loads(done.out), done.err) == (0, preview | {"applied": True}, "")
    page.expect_closed()
    assert clients_at(site.restart()) == {"acme", "other", "anonymous"}
    assert drop(site, "acme-*", "--apply").out.startswith(b"no session has such a user")


def test_a_name_matches_only_itself_and_a_star_matches_no_anonymous_client(site):
    assert drop(site, "acme", "--apply").out.endswith(b"1 session (0 online) dropped\n")
    assert clients_at(site) == {"acme-1", "acme-2", "other", "anonymous"}
    drop(site, "*", "--apply")
    assert clients_at(site) == {"anonymous"}


def test_a_user_s_sessions_are_found_after_they_begin_end_and_pass_to_another_user(site, logins):
    def clients_of(user):
        return [session["client"] for session in ask(site, f"user-sessions?user={user}")["sessions"]]

    assert clients_of("acme") == ["acme"]
    site.client("new", clean=False, **logins["acme"]).disconnect()
    site.client("acme", **logins["acme"]).disconnect()
    site.client("passed", clean=False, **logins["acme-1"]).disconnect()
    wait_until(lambda: clients_of("acme") == ["new"])
    assert clients_of("acme-1") == ["acme-1", "passed"]
    assert site.run("sessions", "drop", "passed").code == 0
    site.client("passed", clean=False, **logins["acme"]).disconnect()
    assert (clients_of("acme"), clients_of("acme-1")) == (["new", "passed"], ["acme-1"])


def test_an_unclear_request_drops_nothing(site):
    for pattern in "", "*-1":
        ran = drop(site, pattern, "--apply")
        assert (ran.code, "such as acme-*" in ran.err) == (Exit.NOT_FOUND, True)
    assert drop(site, "acme", "other", "--apply").code == site.run("sessions", "drop", "--apply").code == Exit.USAGE
    assert request(site.data / "admin.sock", "/api/v1/user-sessions", method="DELETE").status == 400
    assert len(clients_at(site)) == 5


def test_sessions_beyond_the_list_are_counted_and_dropped(site):
    site.stop()
    copy_session(site.data, "acme-1", MAX_LISTED + 1)
    lines = drop(site.start(), "acme-1", "--apply").out.decode().splitlines()
    assert lines[1 + MAX_LISTED :] == ["and 2 more", "1,002 sessions (0 online) dropped"]
    assert len(clients_at(site)) == 4


def test_the_command_repeats_a_partial_drop_and_warns_of_clients_that_keep_reconnecting(tmp_path, monkeypatch):
    def ask_busy_broker(_data_dir, method, _path, **_query):
        return {"count": 5 if method == "GET" else 2, "online": 1, "sessions": []}

    monkeypatch.setattr("highway.cli.steps.user_sessions.ask", ask_busy_broker)
    ran = highway("sessions", "drop", "--user", "acme-*", "--apply", "--data-dir", tmp_path)
    assert ran.out.endswith(b"6 sessions (3 online) dropped\n")
    assert "these users have 5 sessions again" in ran.err
