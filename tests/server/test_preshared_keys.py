"""Clients log in with pre-shared keys (TLS-PSK)."""

import contextlib
import gc
import shutil
import socket
import ssl
import subprocess
import weakref

import pytest

from highway.server.access.client_certificates import ClientCertificates
from highway.server.access.preshared_keys import PresharedKeys, used_key
from tests.harness import packets
from tests.harness.access import SiteBroker, add_users, ask_users, return_code
from tests.harness.commands import output_of
from tests.harness.preshared_keys import KEYS, device_context, write_keys
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

PSK = {"file": "keys", "hint": "plant"}
LONGEST = {"ü" * 127 + "x": "4d" * 512}  # the ssl module's client can't send the 256th byte
RULES = [
    {"allow": ["publish", "subscribe"], "topic": "hall/%u"},
    {"allow": "subscribe", "topic": "sites/%{stored.site}"},
    {"allow": "subscribe", "user": "office", "topic": "#"},
]
# The log delays a repeated line, so each version fails at another listener.
FAILS_AT = {ssl.TLSVersion.TLSv1_2: "devices", ssl.TLSVersion.TLSv1_3: "named"}
both_versions = pytest.mark.parametrize("version", FAILS_AT, ids=lambda version: version.name)


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("broker")
    write_keys(folder / "keys", KEYS | LONGEST)
    users = add_users(folder / "passwd", "office")
    listeners = {
        "local": {},
        "devices": {"psk": PSK},
        "named": {"psk": PSK, "use_username_as_clientid": True},
        "both": {"psk": PSK | {"login": "password"}},
    }
    auth = {"password_file": "passwd", "stored_claims": ["site"], "acl": RULES}
    with SiteBroker(folder, listeners, auth=auth) as running:
        running.office = users["office"]
        yield running
    assert not [line for line in running.stderr for key in KEYS.values() if key in line]


def dial(broker, context, listener="devices", session=None):
    below = socket.create_connection(("127.0.0.1", broker.ports[listener]), PATIENCE_S)
    return RawClient(context.wrap_socket(below, session=session))


def log_in(broker, identity, listener="devices", key=None):
    client = dial(broker, device_context(identity, key), listener)
    client.login("")
    return client


@pytest.mark.usefixtures("mosquitto_clients")
@pytest.mark.parametrize("version", ["tlsv1.2", "tlsv1.3"])
def test_mosquitto_pub_publishes_with_a_key(broker, version):
    office = broker.client("", **broker.office)
    office.subscribe(("hall/#", 1))
    address = ["-h", "127.0.0.1", "-p", str(broker.ports["devices"]), "--tls-version", version]
    login = ["--psk-identity", "d1", "--psk", KEYS["d1"]]
    subprocess.run(["mosquitto_pub", *address, *login, "-q", "1", "-t", "hall/d1", "-m", version], check=True)
    assert office.message().payload == version.encode()


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
@pytest.mark.parametrize(
    "cipher",
    [
        "PSK-AES128-CCM8",
        "PSK-AES256-CCM8",
        "PSK-AES128-CCM",
        "PSK-AES128-CBC-SHA",
        "PSK-AES128-CBC-SHA256",
        "PSK-AES128-GCM-SHA256",
        "ECDHE-PSK-AES128-CBC-SHA256",
        "ECDHE-PSK-CHACHA20-POLY1305",
        "TLS_AES_128_GCM_SHA256",
        "TLS_CHACHA20_POLY1305_SHA256",
    ],
)
def test_a_device_with_a_single_cipher_logs_in(broker, cipher):
    only = ["-tls1_3", "-ciphersuites", cipher] if "_" in cipher else ["-tls1_2", "-cipher", f"{cipher}:@SECLEVEL=0"]
    login = ["-psk_identity", "d1", "-psk", KEYS["d1"]]
    command = ["openssl", "s_client", "-quiet", "-connect", f"127.0.0.1:{broker.ports['devices']}", *login, *only]
    ran = subprocess.run(command, input=packets.connect("") + b"\xe0\0", capture_output=True, check=False)
    assert ran.stdout == b"\x20\x02\0\0", ran.stderr


@both_versions
@pytest.mark.parametrize(
    ("identity", "why"),
    [
        ("d2", "identity 'd2': wrong pre-shared key"),
        ("d9", "the identity 'd9' is not in the key file"),
        (KEYS["d1"], r"the identity '\W\w*\W+' is not in the key file"),
        ("d1:abcd", r"the identity 'd1:\W\w*\W+' is not in the key file"),
    ],
)
def test_the_log_says_why_a_key_is_refused(broker, version, identity, why):
    since = len(broker.stderr)
    with pytest.raises((ssl.SSLError, ConnectionError)):
        dial(broker, device_context(identity, KEYS["d1"], version), FAILS_AT[version])
    broker.wait_for_line(f"TLS handshake failed at listener {FAILS_AT[version]}: {why}", since=since)


@both_versions
def test_a_client_without_a_key_is_refused(broker, version):
    since, context = len(broker.stderr), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, version
    with pytest.raises((ssl.SSLError, ConnectionError)):
        dial(broker, context, FAILS_AT[version])
    broker.wait_for_line("the client offers no pre-shared key", since=since)


@both_versions
def test_the_longest_identity_and_key_work(broker, version):
    [(identity, key)] = LONGEST.items()
    client = dial(broker, device_context(identity, key, version))
    client.login("")
    assert client.subscribe((f"hall/{identity}", 0)) == [0]


def test_a_tls_1_2_client_gets_the_hint(broker):
    context = device_context("d1", version=ssl.TLSVersion.TLSv1_2)
    context.set_psk_client_callback(lambda hint: ({"plant": "d1"}[hint], bytes.fromhex(KEYS["d1"])))
    assert return_code(dial(broker, context)) == 0


@both_versions
def test_each_packet_has_its_own_record(broker, version):
    device = dial(broker, device_context("d1", version=version))
    device.send(packets.connect("") + b"\xc0\0" * 3)
    # OpenSSL returns one record at a time.
    assert [device.socket.recv(1024) for _ in range(4)] == [b"\x20\x02\0\0"] + [b"\xd0\0"] * 3


def test_the_rules_get_the_identity_instead_of_the_credentials(broker):
    device = dial(broker, device_context("d1"))
    device.login("", **broker.office)
    assert device.subscribe(("hall/d1", 0), ("hall/d2", 0), ("#", 0)) == [0, 0x80, 0x80]


def test_with_login_password_a_client_needs_both(broker):
    assert return_code(dial(broker, device_context("d1"), "both")) == 5
    office = dial(broker, device_context("d1"), "both")
    office.login("", **broker.office)
    assert office.subscribe(("#", 0)) == [0]


def test_the_identity_can_be_the_client_id(broker):
    dial(broker, device_context("d2"), "named").login("another")
    assert broker.session("d2")["user"] == "d2"


def test_a_ban_ends_and_refuses_an_identity(broker):
    device = log_in(broker, "d3")
    assert broker.run("ban", "user", "d3").code == 0
    device.expect_closed()
    assert return_code(dial(broker, device_context("d3"))) == 5


def test_an_identity_has_the_claims_of_the_stored_user_with_its_name(broker):
    assert ask_users(broker, "POST users", [{"name": "d2", "claims": {"site": ["north"]}}]).status == 200
    assert log_in(broker, "d2").subscribe(("sites/north", 0), ("sites/south", 0)) == [0, 0x80]


def test_no_key_is_shown_or_stored(broker):
    broker.reload()
    shown = output_of("config", "show", "-c", broker.config).decode() + (broker.data / "last-good.yaml").read_text()
    assert shown.count("hint: plant") == 6
    assert KEYS["d1"] not in shown


@both_versions
def test_a_client_that_tries_to_resume_must_prove_its_key_again(broker, version):
    context = device_context("d1", version=version)
    first = dial(broker, context)
    first.login("")
    session = first.socket.session
    assert not session.has_ticket
    again = dial(broker, context, session=session)
    again.login("")
    assert again.subscribe(("hall/d1", 0)) == [0]
    context.set_psk_client_callback(lambda _: ("d1", bytes.fromhex(KEYS["d2"])))
    with pytest.raises((ssl.SSLError, ConnectionError)):
        dial(broker, context, session=session)


@pytest.mark.parametrize("login", ["identity", "password"])
def test_a_reload_ends_the_connections_whose_key_was_removed_or_changed(tmp_path, login):
    keys, new_key = write_keys(tmp_path / "keys"), "5e" * 16
    with SiteBroker(tmp_path, {"devices": {"psk": PSK | {"login": login}}}) as broker:
        staying, changed, removed = (log_in(broker, identity) for identity in KEYS)
        silent = dial(broker, device_context("d3"))
        keys.write_text("d1\n")
        assert "keys:1:1" in broker.run("reload").err
        removed.ping()
        write_keys(keys, {"d1": KEYS["d1"], "d2": new_key})
        said = broker.reload()
        assert "listeners.devices.psk.file: the file has changed" in said
        changed.expect_closed()
        removed.expect_closed()
        broker.wait_for_line("identity 'd2': its pre-shared key was changed")
        broker.wait_for_line("identity 'd3': its pre-shared key was removed")
        assert return_code(silent) in (5, None)
        staying.ping()
        log_in(broker, "d2", key=new_key)
    assert not any(key in said + "".join(broker.stderr) for key in (*KEYS.values(), new_key))


def test_a_removed_psk_section_follows_its_file_and_outlives_it(tmp_path):
    keys = write_keys(tmp_path / "keys")
    with SiteBroker(tmp_path, {"devices": {"psk": PSK}}) as broker:
        staying, removed = log_in(broker, "d1"), log_in(broker, "d2")
        write_keys(keys, {"d1": KEYS["d1"], "d3": KEYS["d3"]})
        assert "listeners.devices.psk: removed: needs a restart" in broker.reload(listeners={"devices": {}})
        removed.expect_closed()
        keys.unlink()
        broker.reload()
        staying.ping()
        log_in(broker, "d3")


def test_a_watched_key_file_applies_without_a_command(tmp_path):
    keys = write_keys(tmp_path / "keys")
    with SiteBroker(tmp_path, {"devices": {"psk": PSK}}, reload={"watch": "1s"}) as broker:
        device = log_in(broker, "d1")
        write_keys(keys, {})
        device.expect_closed()


def test_connections_follow_a_renamed_listener_but_not_another_login(tmp_path):
    write_keys(tmp_path / "keys")
    with SiteBroker(tmp_path, {"devices": {"psk": PSK}}) as broker:
        device = log_in(broker, "d1")
        broker.ports["plant"] = broker.ports["devices"]
        broker.reload(listeners={"plant": {"psk": PSK}})
        device.ping()
        broker.reload(listeners={"plant": {"psk": PSK | {"login": "password"}}})
        device.expect_closed()


class OnlyLookups:
    """Stands for a key file of any size: it can be neither searched nor copied."""

    def get(self, identity, _default=None):
        return bytes.fromhex(KEYS[identity])


@both_versions
def test_a_connection_looks_up_one_key_and_keeps_no_other(version):
    keys = PresharedKeys(OnlyLookups(), None)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    server = keys.new_context().wrap_bio(up, down, server_side=True)
    client = device_context("d1", version=version).wrap_bio(down, up)
    for side in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    ClientCertificates().note_handshake(server)
    assert (used_key(server).identity, keys.fault(server)) == ("d1", "")
    file, context = weakref.ref(keys.keys), weakref.ref(server.context)
    gc.disable()  # the broker collects cycles rarely
    try:
        del keys
        assert file() is None
        del server, side
        assert context() is None
    finally:
        gc.enable()
