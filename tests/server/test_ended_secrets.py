"""An ended secret closes its connections, a removed user leaves no session, and a kept password is never shown."""

import asyncio
import base64
import hashlib
import os
import time

import pytest

from highway.broker.access.authentication import Identity, KeptPassword, Login
from highway.config.auth.passwords import change_users
from highway.mqtt.connect import ConnectPacket
from highway.server.access import replaced_passwords
from tests.harness.access import SiteBroker, add_users, ask_users

pytestmark = pytest.mark.slow

AUTH = {"password_file": "passwd"}
FAST, SLOW = 101, 20_000  # iterations; only the slow hashes are checked in a thread
PASSWORD = b"correct-horse-4711"


def hashed(password, iterations):
    salt = os.urandom(12)
    digest = hashlib.pbkdf2_hmac("sha512", password, salt, iterations)
    return f"$7${iterations}${base64.b64encode(salt).decode()}${base64.b64encode(digest).decode()}"


def secret(broker, request, name, **query):
    answer = ask_users(broker, request, name=name, **query)
    return {"username": name, "password": answer.json()["secret"].encode()}


@pytest.fixture
def broker(tmp_path):
    add_users(tmp_path / "passwd", "office")
    with SiteBroker(tmp_path, auth=AUTH, logging={"level": "debug"}) as broker:
        yield broker
        assert not broker.lines("Traceback|ERROR")


@pytest.mark.parametrize("iterations", [FAST, SLOW])
def test_only_a_replaced_password_closes_its_connections(broker, tmp_path, iterations):
    change_users(tmp_path / "passwd", {name: hashed(PASSWORD, FAST) for name in ("salted", "replaced")})
    broker.reload()
    with (
        broker.client("a", username="salted", password=PASSWORD) as salted,
        broker.client("b", username="replaced", password=PASSWORD) as replaced,
        broker.client("c", username="replaced", password=PASSWORD) as namesake,
    ):
        change_users(
            tmp_path / "passwd", {"salted": hashed(PASSWORD, iterations), "replaced": hashed(b"new", iterations)}
        )
        broker.reload()
        replaced.expect_closed()
        namesake.expect_closed()
        salted.subscribe(("any", 0))
        for route in "sessions", "sessions/a", "clients", "status", "config":
            assert PASSWORD not in ask_users(broker, f"GET {route}").body
    assert not broker.lines(PASSWORD.decode())


def test_a_login_that_overlaps_the_reload_is_checked_against_the_new_hash():
    """Its password has passed the old hash, but its connection isn't admitted yet."""

    class Passwords:
        is_closed = False

        def hash_of(self, *_):
            return "new hash"

        def is_correct(self, *_):
            return False

    class Admission:
        def check_login(self, client):
            pass

    class Client:
        identity = Identity("a", "a", by_password=True, kept_password=KeptPassword(PASSWORD, "old hash"))

    asyncio.run(replaced_passwords.disconnect_replaced(Passwords(), Admission(), [Client]))
    assert Client.identity.kept_password.is_replaced


@pytest.mark.sampled
@pytest.mark.parametrize("end", ["now", "deadline", "first use"])
def test_a_stored_users_connection_ends_with_its_secret(broker, end):
    with broker.client("old", **secret(broker, "POST users", "pump")) as old:
        query = {"now": {"old_until": "now"}, "deadline": {"old_until": "2s"}, "first use": {}}[end]
        asked = time.monotonic()
        new = secret(broker, "POST users/rotate", "pump", **query)
        with broker.client("new", **new) as switched:
            old.expect_closed()
            assert end != "deadline" or time.monotonic() - asked > 1.9, "a deadline outlasts the new secret's first use"
            switched.subscribe(("any", 0))


def test_other_changes_of_the_user_keep_a_deadline_and_a_new_one_shortens_it(broker, tmp_path):
    with broker.client("old", **secret(broker, "POST users", "pump")) as old:
        with broker.client("new", **secret(broker, "POST users/rotate", "pump", old_until="1h")):
            secret(broker, "POST users/rotate", "pump", old_until="1h")
        add_users(tmp_path / "passwd", "another")
        broker.reload()
        old.ping()
        secret(broker, "POST users/rotate", "pump", old_until="now")
        old.expect_closed()


def test_a_login_with_an_old_secret_ends_at_its_deadline(broker):
    old = secret(broker, "POST users", "pump")
    secret(broker, "POST users/rotate", "pump", old_until="3s")
    with broker.restart().client("late", **old) as late:
        late.expect_closed()


def test_a_removed_users_session_ends_and_its_messages_are_counted(broker):
    shop, anna = secret(broker, "POST users", "shop"), secret(broker, "POST users", "anna")
    for login in shop, anna:
        with broker.client(login["username"], clean=False, **login) as client:
            client.subscribe(("inbox/#", 1))
    with broker.client("sender", **shop) as sender:
        sender.publish("inbox/anna", b"1", qos=1)
        sender.publish("inbox/anna", b"2", qos=1)
    removed = broker.run("users", "rm", "--stored", "anna")
    assert "dropped 2 waiting messages" in removed.err
    assert [row["client"] for row in ask_users(broker.restart(), "GET sessions").json()] == ["shop"]


def test_the_session_of_a_namesake_in_the_password_file_stays(broker, tmp_path):
    secret(broker, "POST users", "anna")
    of_file = add_users(tmp_path / "passwd", "anna")["anna"]
    with broker.restart().client("anna", clean=False, **of_file) as client:
        assert ask_users(broker, "DELETE users", name="anna").json()["in_password_file"] == ["anna"]
        client.subscribe(("inbox/#", 1))
    assert [row["client"] for row in ask_users(broker, "GET sessions").json()] == ["anna"]


def test_no_repr_has_the_password():
    kept = KeptPassword(PASSWORD, "hash")
    holders = kept, Identity("a", kept_password=kept), Login("c", "a", PASSWORD), ConnectPacket(4, password=PASSWORD)
    assert [holder for holder in holders if PASSWORD.decode() in repr(holder)] == []
