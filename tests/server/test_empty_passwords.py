"""A password file never accepts a missing or empty password, even if it has that hash."""

import base64
import hashlib

import bcrypt
import pytest

from highway.broker.access.authentication import Login
from highway.config.auth.passwords import change_users, hash_fault, hash_password, verify_password
from highway.server.access.login_methods import _wrong_password
from tests.harness import packets
from tests.harness.access import SiteBroker
from tests.harness.raw_client import CONNACK

WHY = "wrong user name or password; a missing or empty password is never accepted"


def pbkdf2(password):
    salt = b"twelve bytes"
    digest = hashlib.pbkdf2_hmac("sha512", password, salt, 101)
    return f"$7$101${base64.b64encode(salt).decode()}${base64.b64encode(digest).decode()}"


def sha256(password):
    return f"SHA256$prefix$salt${hashlib.sha256(b'salt' + password).hexdigest()}"


@pytest.mark.parametrize("hashed", [pbkdf2, sha256, pytest.param(hash_password, marks=pytest.mark.slow)])
def test_no_hash_matches_an_empty_password_or_only_nul_bytes(hashed):
    for password in b"", b"\0", b"\0\0\0":
        assert hash_fault(hashed(password)) == ""
        assert not verify_password(hashed(password), password)
    assert verify_password(hashed(b"\0a"), b"\0a")


def test_bytes_that_bcrypt_ignores_do_not_make_a_password():
    stored = bcrypt.hashpw(b"", bcrypt.gensalt(4)).decode()
    assert not any(verify_password(stored, password) for password in (b"", b"\0", b"\0" * 72 + b"a"))


@pytest.mark.parametrize(("password", "is_empty"), [(None, True), (b"", True), (b"\0\0", True), (b"guess", False)])
def test_the_refusal_says_that_the_password_is_empty_unless_the_login_has_forgotten_it(password, is_empty):
    login = Login("id", "pump", password)
    assert (WHY in _wrong_password(login).detail) == is_empty
    login.abandon()
    assert WHY not in _wrong_password(login).detail


@pytest.mark.slow
def test_known_and_unknown_users_are_refused_alike_and_anonymous_clients_need_no_password(tmp_path):
    change_users(tmp_path / "passwd", {"pump": pbkdf2(b"")})
    with SiteBroker(
        tmp_path, {"local": {}, "open": {"auth": {"anonymous": True}}}, auth={"password_file": "passwd"}
    ) as broker:
        clients = []
        for user, password in ("pump", None), ("pump", b""), ("pump", b"\0"), ("stranger", None):
            clients.append(broker.dial())
            clients[-1].send(packets.connect(f"id{len(clients)}", username=user, password=password))
        assert [client.expect(CONNACK) for client in clients] == [b"\0\x04"] * 4
        broker.wait_for_line(WHY)
        broker.dial("open").login("guest")
