"""The `psk` section of a listener, and its key file."""

import pytest

from highway.cli.serve import _access_summary
from highway.config.changes.plan import exposed_listeners, in_force, make_plan
from highway.config.files.yaml_output import to_yaml
from highway.config.tls.preshared_keys import KeyFileError, read_key_file
from highway.errors import ConfigError
from tests.harness.preshared_keys import KEYS, write_keys

KEY = KEYS["d1"]
LISTENER = "listeners:\n  devices: {bind: 0.0.0.0, psk: {file: keys}}\n"
WITH_PASSWORD = LISTENER.replace("keys}", "keys, login: password}")


@pytest.fixture(autouse=True)
def keys(tmp_path):
    return write_keys(tmp_path / "keys")


@pytest.mark.parametrize("how", [{}, {"encoding": "utf-16", "newline": "\r\n"}, {"encoding": "utf-8-sig"}])
def test_a_key_file_is_read_as_mosquitto_reads_it(keys, how):
    keys.write_text(f"# hall 1\n\n pump 1 : {KEY.upper()} \nzero:00{KEY}\nodd:a{KEY}", **how)
    found = read_key_file(keys).keys
    assert {name: key.hex() for name, key in found.items()} == {"pump 1": KEY, "zero": f"00{KEY}", "odd": f"0a{KEY}"}


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        (KEY, "`identity:key` is expected"),
        (f":{KEY}", "`identity:key` is expected"),
        (f"{KEY}:", "`identity:key` is expected"),
        (f"{KEY}:pump", "must be hexadecimal"),
        (f"d2:0x{KEY}", "must be hexadecimal"),
        (f"d2:{KEY} # pump", "must be hexadecimal"),
        (f"d2:{KEY} 1a", "must be hexadecimal"),
        (f"aa:bb:{KEY}", "several colons"),
        (f"d\u200b2:{KEY}", "invisible"),
        (f"{'ü' * 129}:{KEY}", "at most 256 bytes"),
        (f"d2:{'1a' * 513}", "at most 512 bytes"),
        (f"d1:{KEY}", "the same identity"),
    ],
)
def test_a_wrong_line_is_named_but_not_quoted(keys, line, fault):
    keys.write_text(f"d1:{KEY}\n{line}\n", "utf-8")
    with pytest.raises(KeyFileError, match=f"keys:2:1: .*{fault}") as caught:
        read_key_file(keys)
    assert KEY not in str(caught.value)


def test_an_openssl_without_pre_shared_keys_is_named(load, monkeypatch):
    monkeypatch.setattr("ssl.HAS_PSK", False)
    with pytest.raises(
        ConfigError, match=r"c.yaml:2:\d+: listeners.devices.psk: this Python's OpenSSL was built without"
    ):
        load(LISTENER)


@pytest.mark.parametrize(
    ("keys_of_listener", "fault"),
    [
        (f"psk: {KEY}", "put it into a file of its own"),
        (f"psk: {{file: keys, key: {KEY}}}", "psk.key: unknown key"),
        (f"psk: {{file: [d1:{KEY}]}}", "text is expected"),
        ("psk: {hint: plant}", "psk.file: this key is missing"),
        ("psk: {file: missing}", "missing can't be read"),
        ("psk: {file: keys, login: certificate}", "'identity' or 'password' is expected"),
        (f"psk: {{file: keys, hint: {'h' * 257}}}", "at most 256 bytes"),
        ("psk: {file: keys}, websocket: /mqtt", "make two listeners"),
        ("psk: {file: keys}, tls: {certfile: keys}", "make two listeners"),
    ],
)
def test_a_wrong_section_is_refused(load, keys_of_listener, fault):
    with pytest.raises(ConfigError, match=fault) as caught:
        load(f"listeners:\n  devices: {{{keys_of_listener}}}\n")
    assert KEY not in str(caught.value)


def test_a_file_that_all_users_can_read_is_refused(load, keys):
    keys.chmod(0o644)
    with pytest.raises(ConfigError, match=r"psk.file: .* can read it; run: .*chmod o-rwx"):
        load(LISTENER)


def test_a_stored_configuration_omits_the_section_if_it_is_unused(load):
    assert "psk" not in to_yaml(load("listeners: {local: {}}")).replace(str(load("{}").data_dir), "")


@pytest.mark.parametrize(
    ("content", "warning"),
    [
        ({}, "has no keys"),
        ({"d1": KEY, "d2": KEY[2:], "d3": "abcd"}, "2 keys with fewer than 16 bytes, first in line 2"),
        ({"d1": f"{KEY}a"}, "1 key with an odd number of digits, first in line 1"),
    ],
)
def test_doubtful_keys_get_a_warning(load, keys, content, warning):
    write_keys(keys, content)
    [found] = load(LISTENER).warnings
    assert warning in found


@pytest.mark.parametrize(
    "text",
    [
        LISTENER,
        WITH_PASSWORD,
        LISTENER + "auth: {acl: [{allow: publish, topic: hall/%u}]}",
        LISTENER.replace("}}", "}, auth: {anonymous: false}}"),
    ],
)
def test_a_listener_with_keys_counts_as_checking_its_clients(load, text):
    settings = load(text)
    assert settings.warnings == ()
    assert _access_summary(settings).startswith("only clients with a pre-shared key may connect")
    assert settings.restricts_clients


def test_a_key_gives_no_user_name_with_login_password(load):
    with pytest.raises(ConfigError, match="no client could connect"):
        load(WITH_PASSWORD + "auth: {anonymous: false}")
    [warning] = load(WITH_PASSWORD + "auth: {anonymous: true, acl: [{allow: publish, topic: hall/%u}]}").warnings
    assert "trusts a user name that nothing checks" in warning


def test_adding_or_removing_keys_waits_for_a_restart(load, keys):
    write_keys(keys.with_name("passwd"), {})
    plain = load("listeners:\n  devices: {bind: 0.0.0.0}\nauth: {password_file: passwd}")
    keyed = load(LISTENER)
    assert make_plan(plain, keyed).waiting == make_plan(keyed, plain).waiting == ["listeners.devices.psk"]
    assert in_force(keyed, plain).file.listeners == keyed.file.listeners
    assert exposed_listeners(plain, keyed, in_force(plain, keyed)) == ["devices"]
