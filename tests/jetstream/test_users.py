"""Stored users in a cluster, and the order of connections at two nodes."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness.access import SiteBroker, add_users, ask_users, return_code
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway


@pytest.fixture
def settings(server, tmp_path):
    add_users(tmp_path / "passwd")
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
    storage = {"engine": "jetstream", "servers": [server.url], "replicas": 1}
    return {"storage": storage, "auth": {"anonymous": True, "password_file": str(tmp_path / "passwd")}}


def login(user):
    return {"username": user["name"], "password": user["secret"].encode()}


def test_two_nodes_never_answer_with_secrets_for_the_same_new_user(settings, tmp_path):
    with SiteBroker(tmp_path / "one", **settings) as one, SiteBroker(tmp_path / "two", **settings) as two:
        for attempt in range(4):
            names = [f"{attempt}-{number}" for number in range(500)]
            with ThreadPoolExecutor(2) as pool:
                answers = pool.map(ask_users, (one, two), ["POST users"] * 2, (names, names[::-1]))
            made, refused = sorted(answers, key=lambda answer: answer.status)
            assert (made.status, refused.status) == (200, 409)
            assert [return_code(node.dial(), **login(made.json()[-1])) for node in (one, two)] == [0, 0]


def test_kept_secrets_work_at_all_nodes_and_a_node_whose_file_hides_them_says_so(settings, tmp_path):
    add_users(tmp_path / "other-passwd", "hidden")
    other_file = {"auth": {"anonymous": True, "password_file": str(tmp_path / "other-passwd")}}
    with SiteBroker(tmp_path / "one", **settings) as one, SiteBroker(tmp_path / "two", **settings | other_file) as two:
        kept = ask_users(one, "POST users", ["a", "hidden"]).json()
        assert "hides 1 stored user, such as 'hidden'" in two.run("status").out.decode()
        ask_users(one, "DELETE users", ["a", "hidden"])
        assert "hides" not in two.run("status").out.decode()
        assert ask_users(two, "POST users", kept[:1]).status == 200
        assert return_code(one.dial(), **login(kept[0])) == 0
        newer = ask_users(two, "POST users/rotate", name="a").json()
        for user in newer, kept[0], newer:
            assert ask_users(one, "POST users/rotate", [user]).status == 200
            assert return_code(two.dial(), **login(user)) == 0
        assert return_code(one.dial(), **login(kept[0])) == 4


def test_an_earlier_connection_does_not_displace_a_later_one_at_another_node(settings, tmp_path):
    with SiteBroker(tmp_path / "one", **settings) as one, SiteBroker(tmp_path / "two", **settings) as two:
        earlier = one.dial()
        assert return_code(one.dial(), username="wrong") == 4  # it takes a second, far longer than a call between nodes
        with two.client("device") as later:
            assert return_code(earlier, "device") == 3
            later.ping()
            one.client("device")
            later.expect_closed()


def test_a_migration_moves_the_users(settings, tmp_path):
    single, node = SiteBroker(tmp_path / "one", auth=settings["auth"]), SiteBroker(tmp_path / "two", **settings)
    with single:
        old, new = (login(ask_users(single, line, name="a").json()) for line in ("POST users", "POST users/rotate"))
        assert return_code(single.dial(), **new) == 0
    assert highway("migrate", "--from", single.config, "--to", node.config).code == 0
    with node:
        assert [return_code(node.dial(), **one) for one in (old, new)] == [4, 0]


def test_an_ended_secret_and_a_removal_reach_the_other_node(settings, tmp_path):
    with SiteBroker(tmp_path / "one", **settings) as one, SiteBroker(tmp_path / "two", **settings) as two:
        old = login(ask_users(one, "POST users", name="a").json())
        with two.client("app", clean=False, **old) as app:
            app.subscribe(("inbox", 1))
            new = login(ask_users(one, "POST users/rotate", name="a").json())
            assert return_code(one.dial(), **new) == 0
            app.expect_closed()
        with two.client("sender") as sender:
            sender.publish("inbox", b"1", qos=1)
        wait_until(lambda: ask_users(two, "GET sessions/app").json()["lag"] == 1)
        assert ask_users(one, "DELETE users", name="a").json()["dropped"] == 1
        assert ask_users(two, "GET sessions/app").status == 404


def test_a_removal_ends_the_sessions_that_a_dead_node_has_left(settings, tmp_path):
    with SiteBroker(tmp_path / "one", **settings) as one, SiteBroker(tmp_path / "two", **settings) as two:
        users = [login(user) for user in ask_users(one, "POST users", ["gone", "stays"]).json()]
        for user in users:
            with two.client(user["username"], clean=False, **user) as app:
                app.subscribe(("inbox", 1))
        two.kill()
        assert ask_users(one, "DELETE users", name="gone").status == 200
        wait_until(lambda: one.lines("session ended: its user was removed"))
        assert [row["client"] for row in ask_users(one, "GET sessions").json()] == ["stays"]
