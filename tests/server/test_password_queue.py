"""Logins that wait for the check of their password."""

import asyncio
import base64
import hashlib
from pathlib import Path

import pytest

from highway.broker.access.authentication import Login
from highway.config.auth.passwords import Passwords, change_users, generate_secret
from highway.server.access.password_checks import MAX_THREADS, PasswordChecker
from tests.harness import packets
from tests.harness.access import SiteBroker
from tests.harness.raw_client import CONNACK


def slow_hash(iterations):
    digest = hashlib.pbkdf2_hmac("sha512", b"right", bytes(3), iterations)
    return f"$7${iterations}$AAAA${base64.b64encode(digest).decode()}"


def test_new_logins_do_not_starve_waiting_ones():
    names = [f"user-{number}" for number in range(200)]
    passwords = Passwords(Path("passwd"), dict.fromkeys(names, slow_hash(200)))
    order = []

    async def log_in_without_a_pause():
        checker, left = PasswordChecker(passwords, asyncio.get_running_loop()), iter(names)

        async def one_after_another():
            for name in left:
                assert await checker.check(Login("c", name, b"right", "192.0.2.1:1"), name)
                order.append(name)

        await asyncio.gather(*(one_after_another() for _ in range(32)))
        checker.close()

    asyncio.run(log_in_without_a_pause())
    # A thread may be late with its hash, whatever the queue does.
    assert len(set(names[:32]) - set(order[:70])) < MAX_THREADS


def test_a_generated_secret_needs_no_queue():
    secret, stored = generate_secret()
    checker = PasswordChecker(Passwords(Path("passwd"), {"sensor": stored}), loop=None)
    answers = [checker.is_correct(Login("c", "sensor", sent), "sensor") for sent in (secret.encode(), b"x", None)]
    assert answers == [True, False, False]


@pytest.mark.slow
def test_waiting_logins_outlast_connect_timeout_and_a_reload(tmp_path):
    names = [f"user-{number}" for number in range(24)]
    change_users(tmp_path / "passwd", dict.fromkeys(names, slow_hash(150_000)))
    with SiteBroker(tmp_path, auth={"password_file": "passwd"}, limits={"connect_timeout": "1s"}) as broker:
        clients = []
        for name in names:
            clients.append(broker.dial())
            clients[-1].send(packets.connect(name, username=name, password=b"right"))
        change_users(tmp_path / "passwd", {"another": generate_secret()[1]})
        broker.reload()
        assert [client.expect(CONNACK)[1] for client in clients] == [0] * len(names)
