"""Authentication by passwords and certificates; and failed logins, which must not affect other clients."""

import asyncio
import shutil
import signal
import ssl
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from highway.broker.access.authentication import Login
from highway.config.auth.passwords import change_password_file, generate_secret, hash_password, load_passwords
from highway.server.access import password_checks
from highway.server.access.password_checks import PasswordChecker
from tests.harness import packets, packets5
from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.certificates import Authority
from tests.harness.raw_client import CONNACK, RawClient
from tests.harness.timing import PATIENCE_S

USERS = {"alice": b"wonderland", "bob": b"builder", "sensor-1": b"in case it has no certificate"}


@pytest.fixture(scope="module")
def password_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("users") / "passwd"
    for name, password in USERS.items():
        change_password_file(path, name, hash_password(password))
    return path


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory, password_file: Path) -> Iterator[BrokerProcess]:
    process = BrokerProcess(
        tmp_path_factory.mktemp("login"),
        topics=[{"topic": "#", "log": "all", "durability": "BALANCED"}],
        auth={"password_file": str(password_file)},
    )
    with process as running:
        yield running


def refused(port: int, connect: bytes) -> bytes:
    """The body of the CONNACK that a CONNECT is refused with; the connection is closed behind it."""
    with RawClient(port) as client:
        client.send(connect)
        body = client.expect(CONNACK)
        assert client.read_packet() is None
        return body


@pytest.mark.slow
def test_a_correct_password_is_accepted(broker: BrokerProcess) -> None:
    for name, password in USERS.items():
        with broker.client(f"right-{name}", username=name, password=password) as client:
            client.ping()


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("username", "password", "code"),
    [
        ("alice", b"builder", 4),
        ("alice", b"", 4),
        ("alice", None, 4),
        ("mallory", b"wonderland", 4),
        ("", b"", 5),
        (None, None, 5),
    ],
)
def test_mqtt_3_1_1_clients_get_return_code_4_or_5(
    broker: BrokerProcess, username: str | None, password: bytes | None, code: int
) -> None:
    connect = packets.connect("stranger", username=username, password=password)
    assert refused(broker.port, connect) == bytes((0, code))


def test_mqtt_5_clients_get_reason_code_0x86_or_0x87(broker: BrokerProcess) -> None:
    wrong = packets5.connect("stranger", username="alice", password=b"x")
    assert packets5.parse_connack(CONNACK, refused(broker.port, wrong)).reason_code == 0x86
    nameless = packets5.connect("stranger")
    assert packets5.parse_connack(CONNACK, refused(broker.port, nameless)).reason_code == 0x87


def test_a_wrong_password_is_answered_later_and_delays_no_correct_one(broker: BrokerProcess) -> None:
    with broker.client("warm", username="alice", password=USERS["alice"]):
        pass

    with RawClient(broker.port) as guesser:
        begin, stopwatch = time.monotonic(), broker.stopwatch()
        guesser.send(packets.connect("guess", username="alice", password=b"guess"))
        with broker.client("quick", username="alice", password=USERS["alice"]) as other:
            other.ping()
            assert stopwatch.seconds() < 1
        assert guesser.expect(CONNACK) == b"\0\x04"
        assert time.monotonic() - begin >= 1


@pytest.mark.slow
def test_a_wrong_password_does_not_affect_the_session(broker: BrokerProcess) -> None:
    will = ("victims/will", b"gone", 1, False)
    victim = broker.client("victim", clean=False, username="alice", password=USERS["alice"], will=will)
    with victim, broker.client("watch", username="bob", password=USERS["bob"]) as watch:
        victim.subscribe(("victims/#", 1))
        watch.subscribe(("victims/will", 1))
        for connect in (
            packets.connect("victim", clean=True, username="alice", password=b"guess"),
            packets.connect("victim", clean=False, username="alice"),
            packets.connect("victim", clean=True),
            packets5.connect("victim", clean_start=True, username="mallory", password=b"guess"),
        ):
            refused(broker.port, connect)
        # Another user with a correct password is refused, because the client id belongs to another user.
        bob = {"username": "bob", "password": USERS["bob"]}
        assert refused(broker.port, packets.connect("victim", clean=True, **bob)) == b"\0\x02"
        assert (
            packets5.parse_connack(CONNACK, refused(broker.port, packets5.connect("victim", **bob))).reason_code == 0x85
        )
        watch.publish("victims/a", b"1", qos=1)
        assert victim.message().payload == b"1"
        victim.ping()
        assert watch.waiting_messages() == []


@pytest.mark.slow
def test_an_offline_session_belongs_to_its_user_after_a_crash(tmp_path: Path, password_file: Path) -> None:
    with BrokerProcess(tmp_path, auth={"password_file": str(password_file)}) as broker:
        alice = {"username": "alice", "password": USERS["alice"]}
        bob = {"username": "bob", "password": USERS["bob"]}
        with broker.client("mine", clean=False, **alice) as client:
            client.subscribe(("a/#", 1))
        broker.restart()
        assert refused(broker.port, packets.connect("mine", clean=True, **bob)) == b"\0\x02"
        assert refused(broker.port, packets.connect("mine", clean=False, **bob)) == b"\0\x02"
        with broker.client("other", **bob) as other:
            other.publish("a/1", b"kept", qos=1)
        with broker.client("mine", clean=False, **alice) as client:
            assert client.session_present
            assert client.message().payload == b"kept"


@pytest.mark.slow
def test_anonymous_sessions_pass_to_the_first_user_of_their_client_id(tmp_path: Path, password_file: Path) -> None:
    broker = BrokerProcess(tmp_path)
    with broker:
        with broker.client("old", clean=False) as client:
            client.subscribe(("a/#", 1))
        broker.stop()
        broker.write_config({"topics": [], "auth": {"password_file": str(password_file)}})
        broker.start()
        with broker.client("old", clean=False, username="alice", password=USERS["alice"]) as client:
            assert client.session_present
        assert (
            refused(broker.port, packets.connect("old", clean=False, username="bob", password=USERS["bob"]))
            == b"\0\x02"
        )


@pytest.mark.slow
def test_packets_after_a_connect_wait_for_the_authentication(broker: BrokerProcess) -> None:
    with broker.client("watch", username="bob", password=USERS["bob"]) as watch:
        watch.subscribe(("hasty/#", 1))
        publish = packets.publish("hasty/a", b"1", qos=1, packet_id=1)
        with RawClient(broker.port) as client:
            client.send(packets.connect("hasty", username="alice", password=USERS["alice"]) + publish + b"\xe0\0")
            assert client.expect(CONNACK) == b"\0\0"
            assert watch.message().payload == b"1"
        # Nor are the packets of a refused client handled.
        with RawClient(broker.port) as client:
            client.send(packets.connect("hasty", username="alice", password=b"x") + publish)
            assert client.expect(CONNACK) == b"\0\x04"
            assert client.read_packet() is None
        watch.ping()
        assert watch.waiting_messages() == []


def test_data_before_the_login_is_limited(broker: BrokerProcess) -> None:
    before = broker.rss_bytes()
    flood = packets.publish("flood", bytes(60_000), qos=0) * 400  # 24 MB
    strangers = [RawClient(broker.port) for _ in range(10)]
    for stranger in strangers:
        stranger.send(packets.connect("flood", username="alice", password=b"x"))
        stranger.socket.setblocking(False)
    sent = 0
    for stranger in strangers:
        try:
            while True:
                sent += stranger.socket.send(flood)
        except BlockingIOError, ConnectionError:
            pass
    assert broker.rss_bytes() - before < 100 * 1024 * 1024
    for stranger in strangers:
        stranger.close()


@pytest.mark.slow
def test_connect_timeout_applies_while_a_login_waits(tmp_path: Path) -> None:
    """The refusal would come after a second. A generated secret needs no queue, which would extend the time."""
    change_password_file(tmp_path / "passwd", "alice", generate_secret()[1])
    limits = {"connect_timeout": "900ms"}
    with BrokerProcess(tmp_path, auth={"password_file": str(tmp_path / "passwd")}, limits=limits) as broker:
        assert broker.process is not None
        broker.process.send_signal(signal.SIGSTOP)  # so that the CONNECT is there when the time begins
        with RawClient(broker.port) as client:
            client.send(packets.connect("late", username="alice", password=b"x"))
            broker.process.send_signal(signal.SIGCONT)
            assert client.read_packet() is None
        broker.wait_for_line("not logged in in time")


def test_passwords_are_not_logged(broker: BrokerProcess) -> None:
    refused(broker.port, packets.connect("x", username="alice", password=b"correct-horse"))
    broker.wait_for_line("user 'alice': wrong user name or password")
    assert not broker.lines("correct-horse|wonderland|argon2id")


def test_many_logins_do_not_block_the_event_loop(broker: BrokerProcess) -> None:
    with broker.client("beat", username="alice", password=USERS["alice"]) as beat:
        guessers = [RawClient(broker.port) for _ in range(20)]
        for number, guesser in enumerate(guessers):
            guesser.send(packets.connect(f"g{number}", username=f"nobody-{number}", password=b"x"))
        assert max(broker.timed(beat.ping) for _ in range(20)) < 1
        for guesser in guessers:
            guesser.close()


ATTACKER, ELSEWHERE = "192.0.2.1", "198.51.100.1"


class Hashes:
    """Password checks for many users that share one password, which count the hashes."""

    def __init__(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, users: int) -> None:
        path = tmp_path / "passwd"
        stored = hash_password(b"right")
        path.write_text("".join(f"user-{number}:{stored}\n" for number in range(users)))
        path.chmod(0o600)
        self.count = 0
        self.count_at_login = 0  # when the last right password was checked
        self.passwords = load_passwords(path)
        monkeypatch.setattr(password_checks, "verify_password", self.verify)

    def verify(self, _: str, password: bytes) -> bool:
        self.count += 1
        if password == b"right":
            self.count_at_login = self.count
        return password == b"right"

    def run(self, attack: list[tuple[str, bytes]], logins: list[tuple[str, str]]) -> list[int]:
        """Start the attack, then log in as (address, user) one after the other; return the hashes up to that of each."""

        async def go() -> list[int]:
            loop = asyncio.get_running_loop()
            checks = PasswordChecker(self.passwords, loop)

            def check(address: str, user: str, password: bytes) -> asyncio.Future[bool]:
                return checks.check(Login("c", user, password, f"{address}:1"), user)

            found = []
            try:
                for user, password in attack:
                    check(ATTACKER, user, password)
                for address, user in logins:
                    before = self.count
                    assert await asyncio.wait_for(check(address, user, b"right"), PATIENCE_S)
                    found.append(self.count_at_login - before)
            finally:
                checks.close()
            return found

        return asyncio.run(go())


@pytest.fixture
def hashes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Hashes:
    return Hashes(tmp_path, monkeypatch, users=510)


@pytest.mark.slow
def test_wrong_passwords_of_one_address_delay_no_user_of_another(hashes: Hashes) -> None:
    attack = [(f"user-{number}", b"wrong") for number in range(500)] * 2
    logins = [(ELSEWHERE, "user-7"), (ELSEWHERE, "user-505"), ("203.0.113.9", "user-8")]
    assert max(hashes.run(attack, logins)) <= 4


@pytest.mark.slow
def test_devices_can_log_in_from_the_address_of_an_attacker(hashes: Hashes) -> None:
    attack = [(f"user-{number}", b"wrong") for number in range(500)] + [("nobody", b"wrong")] * 500
    logins = [(ATTACKER, f"user-{number}") for number in range(500, 510)]
    assert max(hashes.run(attack, logins)) <= 4


@pytest.mark.slow
def test_wrong_passwords_of_a_user_that_has_logged_in_need_no_hash(hashes: Hashes) -> None:
    hashes.run([], [(ELSEWHERE, "user-1")])
    before = hashes.count

    async def go() -> None:
        loop = asyncio.get_running_loop()
        checks = PasswordChecker(hashes.passwords, loop)
        answers = []
        for password in (b"right", *(b"%d" % number for number in range(1, 100))):
            answers.append(checks.check(Login("c", "user-1", password, f"{ATTACKER}:1"), "user-1"))
            assert await answers[0]
        assert await asyncio.gather(*answers) == [True] + [False] * 99
        checks.close()

    asyncio.run(go())
    assert hashes.count == before + 1


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("mosquitto_passwd") is None, reason="mosquitto_passwd is not installed")
def test_password_files_of_mosquitto_work(tmp_path: Path) -> None:
    path = tmp_path / "passwd"
    subprocess.run(["mosquitto_passwd", "-c", "-b", str(path), "seven", "pw7"], check=True)
    subprocess.run(["mosquitto_passwd", "-H", "sha512", "-b", str(path), "six", "pw6"], check=True)
    path.chmod(0o600)
    with BrokerProcess(tmp_path, auth={"password_file": str(path)}) as broker:
        for name, password in (("seven", b"pw7"), ("six", b"pw6")):
            with broker.client(name, username=name, password=password) as client:
                client.ping()
            assert refused(broker.port, packets.connect(name, username=name, password=b"pw")) == b"\0\x04"


def mutual(authority: Authority, port: int, name: str) -> RawClient:
    certificate = authority.client(name)
    context = ssl.create_default_context(cafile=str(authority.cafile))
    context.load_cert_chain(certificate.certfile, certificate.keyfile)
    return RawClient(port, tls=context)


@pytest.mark.slow
def test_a_certificate_replaces_user_name_and_password(tmp_path: Path, password_file: Path) -> None:
    authority = Authority(tmp_path)
    server = authority.server()
    tls = {"certfile": str(server.certfile), "keyfile": str(server.keyfile), "cafile": str(authority.cafile)}
    acl = [{"allow": ["publish", "subscribe"], "topic": "of/%u"}]
    process = BrokerProcess(tmp_path, auth={"password_file": str(password_file), "acl": acl})
    process.write_config(
        {
            "topics": [],
            "auth": {"password_file": str(password_file), "acl": acl},
            "listeners": {"local": {"port": process.port, "tls": {**tls, "require_certificate": True}}},
        }
    )
    with process:
        with mutual(authority, process.port, "sensor-1") as client:
            client.login("c")
            assert client.subscribe(("of/sensor-1", 1), ("of/alice", 1)) == [1, 0x80]
        for ignored in ("sensor-1", "alice", "?SDK=Python&Version=1.6.2"):
            with mutual(authority, process.port, "sensor-1") as client:
                client.login("c2", username=ignored)
                assert client.subscribe(("of/sensor-1", 1), ("of/alice", 1)) == [1, 0x80]
        with mutual(
            authority, process.port, "sensor-1"
        ) as client:  # a client that sends a password needs the correct one
            client.login("c3", username="alice", password=USERS["alice"])
            assert client.subscribe(("of/alice", 1)) == [1]
        for wrong in ({"username": "alice", "password": b""}, {"username": "alice", "password": b"x"}):
            with mutual(authority, process.port, "sensor-1") as client:
                client.send(packets.connect("c4", **wrong))
                assert client.expect(CONNACK) == b"\0\x04"


@pytest.mark.slow
def test_a_certificate_does_not_open_the_session_of_an_anonymous_client(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server = authority.server()
    tls = {"certfile": str(server.certfile), "keyfile": str(server.keyfile), "cafile": str(authority.cafile)}
    broker = BrokerProcess(tmp_path)
    tls_port = free_port()
    listeners = {"local": {"port": broker.port}, "secure": {"port": tls_port, "tls": tls}}
    broker.write_config({"topics": [], "auth": {"anonymous": True}, "listeners": listeners})
    with broker:
        with broker.client("anybody", clean=False) as client:
            client.ping()
        with mutual(authority, tls_port, "sensor-1") as client:
            client.send(packets.connect("anybody"))
            assert client.expect(CONNACK) == b"\0\x02"


@pytest.mark.slow
def test_failed_logins_with_a_client_id_do_not_block_its_owner(tmp_path: Path, password_file: Path) -> None:
    limits = {"reconnect_rate": "2/m", "connect_timeout": "3s"}
    with BrokerProcess(tmp_path, auth={"password_file": str(password_file)}, limits=limits) as broker:
        # Once the broker knows the right password, it hashes no wrong one. On a busy machine, ten hashes take too long.
        with broker.client("other", username="alice", password=USERS["alice"]):
            pass
        strangers = [RawClient(broker.port) for _ in range(10)]
        for stranger in strangers:
            stranger.send(packets.connect("victim", username="alice", password=b"x"))
        for stranger in strangers:
            assert stranger.expect(CONNACK) == b"\0\x04"
        with broker.client("victim", username="alice", password=USERS["alice"]) as victim:
            victim.ping()
        assert not broker.lines("connect delayed")
