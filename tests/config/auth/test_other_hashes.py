"""Password files with the hashes of other brokers: bcrypt, and EMQX's salted SHA-256."""

import hashlib
import subprocess
import sys

import bcrypt
import pytest

from highway.config.auth.passwords import Passwords, hash_fault, is_fast, verify_password
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway

# The password `U*U`, hashed by another implementation: crypt(3).
BCRYPT = "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW"


def sha256(text):
    return hashlib.sha256(text.encode()).hexdigest()


HASHES = [
    BCRYPT,
    BCRYPT.replace("$2a$", "$2b$"),
    BCRYPT.replace("$2a$", "$2y$"),
    f"SHA256$prefix$salt${sha256('saltU*U')}",
    f"SHA256$suffix$salt${sha256('U*Usalt').upper()}",
    f"SHA256$suffix$a$b:c${sha256('U*Ua$b:c')}",
    f"SHA256$prefix$${sha256('U*U')}",
]


@pytest.mark.parametrize("stored", HASHES)
def test_only_the_right_password_matches(stored):
    assert hash_fault(stored) == ""
    assert verify_password(stored, b"U*U")
    assert not any(verify_password(stored, guess) for guess in (b"", b"U*", b"U*U\0x", b"\xff" * 1000))


def test_the_position_of_the_salt_matters():
    assert not verify_password(f"SHA256$suffix$salt${sha256('saltU*U')}", b"U*U")


@pytest.mark.parametrize(
    ("stored", "fault"),
    [
        (BCRYPT[:-1], "60 characters"),
        (BCRYPT.replace("$2a$", "$2x$"), "$2a$, $2b$ or $2y$"),
        (BCRYPT.replace("C.", "CC"), "damaged"),
        (BCRYPT[:-1] + "X", "damaged"),
        (BCRYPT.replace("$05$", "$03$"), "4 to 16"),
        (BCRYPT.replace("$05$", "$31$"), "4 to 16"),
        (f"SHA256$disable$salt${sha256('a')}", "SHA256$prefix$SALT$HASH"),
        (f"SHA256$prefix${sha256('a')}$salt", "64 hexadecimal digits"),
        (f"SHA256$prefix$ salt${sha256('a')}", "without spaces"),
        (sha256("a"), "SHA256$prefix$SALT$HASH"),
    ],
)
def test_a_damaged_hash_is_explained_and_not_shown(stored, fault):
    assert fault in hash_fault(stored)
    assert stored[-20:] not in hash_fault(stored)


def test_bcrypt_is_checked_in_a_thread_and_serves_as_the_decoy(tmp_path):
    slower = BCRYPT.replace("$05$", "$10$")
    assert not is_fast(BCRYPT.replace("$05$", "$04$"))
    assert Passwords(tmp_path, dict(enumerate([*HASHES, slower]))).decoy() == slower


@pytest.mark.slow
def test_bcrypt_is_loaded_only_to_check_a_password():
    program = f"""
import sys, highway.server.lifecycle
from highway.config.auth.passwords import hash_fault
assert not hash_fault({BCRYPT!r}) and "bcrypt" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def write_users(path, hashes):
    path.touch(0o600)
    path.write_text("".join(f"user-{number}:{stored}\n" for number, stored in enumerate(hashes)))


def test_the_list_of_users_names_the_hashes(tmp_path):
    write_users(tmp_path / "passwd", [HASHES[0], HASHES[3]])
    lines = highway("users", "list", "--file", tmp_path / "passwd").out.decode().splitlines()
    assert [line.split()[:2] for line in lines] == [["user-0", "bcrypt"], ["user-1", "SHA-256,"]]


@pytest.mark.slow
def test_the_import_of_mosquitto_keeps_the_hashes(tmp_path):
    write_users(tmp_path / "users", HASHES)
    (tmp_path / "m.conf").write_text(f"listener 1883 127.0.0.1\npassword_file {tmp_path / 'users'}\n")
    ran = highway("import", "mosquitto", tmp_path / "m.conf", "--to", tmp_path / "new")
    assert ran.code == 0, ran.err
    assert (tmp_path / "new" / "passwd").read_text() == (tmp_path / "users").read_text()


@pytest.mark.slow
def test_bcrypt_ignores_the_end_of_a_long_password_before_and_after_it_is_cached(tmp_path):
    start = "p" * 72
    write_users(tmp_path / "passwd", [bcrypt.hashpw(start.encode(), bcrypt.gensalt(4)).decode()])
    with BrokerProcess(tmp_path, auth={"password_file": "passwd"}) as broker:
        for password in (f"{start}first", f"{start}second"):
            with broker.client("pump", username="user-0", password=password.encode()):
                pass
