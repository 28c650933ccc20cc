"""`highway sessions drop --user` reaches the sessions of all nodes."""

import json

import pytest

from tests.harness.access import add_users
from tests.harness.broker_process import wait_until
from tests.harness.http import ask


@pytest.fixture
def logins(tmp_path):
    return add_users(tmp_path / "passwd", "acme+0", "acme+1", "acme+2", "other")


@pytest.fixture
def three(new_node, tmp_path, logins):
    """Each node has an offline session of the customer, and one of another user."""
    nodes = [new_node(auth={"password_file": str(tmp_path / "passwd")}).start() for _ in range(3)]
    wait_until(lambda: all(ask(node, "status")["nodes"] == 3 for node in nodes))
    for number, node in enumerate(nodes):
        node.client(f"pump-{number}", clean=False, **logins[f"acme+{number}"]).disconnect()
        node.client(f"other-{number}", clean=False, **logins["other"]).disconnect()
    return nodes


def drop(node, *words):
    return node.run("sessions", "drop", "--user", "acme+*", "--json", *words)


def clients_at(node):
    return sorted(session["client"] for session in ask(node, "sessions"))


def test_any_node_previews_and_drops_the_sessions_of_all_for_good(three, logins):
    page = three[2].client("page", **logins["acme+0"])
    preview, *others = [json.loads(drop(node).out) for node in three]
    assert others == [preview] * 2
    assert (preview["count"], preview["online"]) == (4, 1)
    assert [session["client"] for session in preview["sessions"]] == ["page", "pump-0", "pump-1", "pump-2"]

    assert json.loads(drop(three[1], "--apply").out) == preview | {"applied": True}

    page.expect_closed()
    for node in three:
        node.kill()
    assert clients_at(three[0].start()) == ["other-0", "other-1", "other-2"]


def test_the_sessions_of_a_node_that_has_just_stopped_are_dropped_too(three):
    three[0].stop()
    wait_until(lambda: drop(three[2], "--apply").code == 0)
    assert clients_at(three[1]) == ["other-0", "other-1", "other-2"]


def test_a_dead_node_makes_the_command_fail_until_another_one_has_taken_over(three, logins):
    three[2].kill()
    ran = drop(three[1], "--apply")
    assert (ran.code, "repeat the request" in ran.err) == (1, True)
    three[0].client("", **logins["other"]).disconnect()  # this login expels the dead node before its lease expires
    assert json.loads(drop(three[1], "--apply").out)["count"] == 3  # the failed command has dropped nothing
    assert clients_at(three[1]) == ["other-0", "other-1", "other-2"]
