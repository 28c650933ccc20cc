"""Listeners, and the rule that only a protected listener may be reachable from other machines."""

from types import SimpleNamespace

import pytest

from highway.config.auth.passwords import hash_password
from highway.config.files.units import is_loopback, parse_address
from highway.config.files.yaml_output import to_yaml
from highway.config.sources import Source
from highway.errors import ConfigError

OPEN = "is open to the network, and clients may connect without a password"


def problems(tmp_path, text):
    path = tmp_path / "c.yaml"
    path.write_text(text)
    try:
        Source(path, environ={}).load()
    except ConfigError as error:
        return [line.replace(str(path), "c.yaml") for line in error.problems]
    return []


@pytest.mark.parametrize("host", ["127.0.0.1", "127.1.2.3", "::1", "localhost", "LOCALHOST"])
def test_loopback_addresses_are_recognised(host, tmp_path):
    assert is_loopback(host)
    assert problems(tmp_path, f'listeners: {{l: {{bind: "{host}"}}}}\n') == []


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "broker.example", "off", "127.0.0.1.example"])
def test_an_open_listener_without_passwords_is_refused_unless_it_is_intended(host, tmp_path):
    text = f'listeners: {{l: {{bind: "{host}"}}}}\n'
    (problem,) = problems(tmp_path, text)
    assert problem.startswith("c.yaml:1:23: listeners.l.bind: ")
    assert OPEN in problem
    assert problems(tmp_path, text + "insecure: true\n") == []
    assert len(problems(tmp_path, text + "insecure: false\n")) == 1
    assert len(problems(tmp_path, text + 'insecure: "true"\n')) == 2


def test_the_error_for_an_open_listener_names_the_line_of_anonymous(tmp_path):
    (problem,) = problems(tmp_path, "listeners: {l: {bind: 0.0.0.0}}\nauth:\n  anonymous: true\n")
    assert problem.startswith("c.yaml:1:23: listeners.l.bind: ")
    assert "replace `anonymous: true` (" in problem
    assert "c.yaml:3:3)" in problem


@pytest.mark.slow
@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_a_password_file_together_with_anonymous_is_reported(host, tmp_path):
    (tmp_path / "passwd").write_text(f"alice:{hash_password(b'x')}\n")
    (tmp_path / "passwd").chmod(0o600)
    text = f"listeners: {{l: {{bind: {host}}}}}\nauth:\n  password_file: passwd\n  anonymous: "
    assert [OPEN in problem for problem in problems(tmp_path, text + "true\n")] == ([] if is_loopback(host) else [True])
    assert problems(tmp_path, text + "true\ninsecure: true\n") == []
    (warning,) = Source(tmp_path / "c.yaml", environ={}).load().warnings
    assert warning.startswith(
        f"{tmp_path}/c.yaml:4:14: auth.anonymous: lets clients connect without a password although `password_file`"
    )
    assert "remove `anonymous: true`" in warning
    assert problems(tmp_path, text + "false\n") == []


@pytest.mark.parametrize("text", ["auth: {}\n", "auth: {anonymous: false}\n"])
def test_an_auth_section_without_a_way_to_log_in_is_an_error(text, tmp_path):
    (problem,) = problems(tmp_path, text)
    assert problem.startswith("c.yaml:1:")
    assert "no client could connect" in problem


@pytest.mark.parametrize(
    "key", ["acls: []", "alow_anonymous: true", "anonymous: off", 'anonymous: "false"', "anonymous:"]
)
def test_a_misspelled_security_key_never_opens_a_listener(key, tmp_path):
    (problem,) = problems(tmp_path, f"auth:\n  {key}\n")
    assert problem.startswith("c.yaml:2:")


def test_two_listeners_on_one_address_are_refused(tmp_path):
    text = "listeners:\n  a: {port: 1884}\n  b: {bind: 127.0.0.1, port: 1884}\n  c: {bind: '::1', port: 1884}\n"
    assert problems(tmp_path, text) == [
        "c.yaml:3:3: listeners.b: 127.0.0.1 port 1884 is already taken by the listener at c.yaml:2:3"
    ]
    assert problems(tmp_path, "listeners: {a: {port: 0}, b: {port: 0}}\n") == []


@pytest.mark.parametrize(
    ("one", "other", "refusing"),
    [
        ("127.0.0.1", "localhost", ["linux", "darwin"]),
        ("Broker.example", "broker.example", ["linux", "darwin"]),
        ("::1", "0:0:0:0:0:0:0:1", ["linux", "darwin"]),
        ("127.0.0.1", "0.0.0.0", ["linux"]),
        ("0.0.0.0", "localhost", ["linux"]),
        ("::", "::1", ["linux"]),
        ("0.0.0.0", "::", []),
        ("127.0.0.1", "127.0.0.2", []),
        ("localhost", "::1", []),
        ("broker.example", "0.0.0.0", []),
        ("fe80::1%eth0", "fe80::1%eth1", []),
    ],
)
def test_only_addresses_that_certainly_overlap_are_refused(tmp_path, monkeypatch, one, other, refusing):
    text = f"insecure: true\nlisteners:\n  a: {{bind: '{one}'}}\n  b: {{bind: '{other}'}}\n"
    taken = f"c.yaml:4:3: listeners.b: {other} port 1883 is already taken by the listener at c.yaml:3:3, on {one}; "
    for platform in ("linux", "darwin"):
        monkeypatch.setattr("highway.config.addresses.sys", SimpleNamespace(platform=platform))
        expected = [f"{taken}remove one of the two, or give it another port"] if platform in refusing else []
        assert problems(tmp_path, text) == expected


def test_two_listeners_on_one_unix_socket_are_refused(tmp_path):
    (problem,) = problems(tmp_path, "listeners:\n  a: {socket: s}\n  b: {socket: ./s}\n  c: {socket: t}\n  d: {}\n")
    assert problem.startswith("c.yaml:3:3: listeners.b: ")
    assert problem.endswith("s, which is already taken by the listener at c.yaml:2:3; give this listener another path")


def test_a_listener_that_requires_client_certificates_may_be_open(tmp_path):
    tls = "certfile: gone.pem, keyfile: gone.key, cafile: gone.ca"
    text = f"listeners: {{l: {{bind: 0.0.0.0, tls: {{{tls}, require_certificate: true}}}}}}\n"
    assert not any(OPEN in line for line in problems(tmp_path, text))
    text = text.replace("require_certificate: true", "require_certificate: false")
    assert any(OPEN in line for line in problems(tmp_path, text))


@pytest.mark.parametrize("path", ["/", "/mqtt", "/a/b%20c", "/mqtt;v=5"])
def test_the_path_of_a_websocket_can_be_set(tmp_path, path):
    (tmp_path / "c.yaml").write_text(f'listeners: {{l: {{websocket: "{path}"}}}}\n')
    assert Source(tmp_path / "c.yaml", environ={}).load().file.listeners["l"].websocket == path


@pytest.mark.parametrize("path", ["mqtt", "/a?b", "/a#b", "/a b", "/ä", "ws://host/mqtt", "/a\\b"])
def test_an_invalid_websocket_path_is_refused(tmp_path, path):
    (problem,) = problems(tmp_path, f"listeners: {{l: {{websocket: '{path}'}}}}\n")
    assert problem.startswith("c.yaml:1:28: listeners.l.websocket: ")
    assert "is not a path: it begins with '/'" in problem
    (problem,) = problems(tmp_path, "listeners: {l: {websocket: true}}\n")
    assert "text is expected" in problem


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("127.0.0.1:1883", ("127.0.0.1", 1883)),
        ("localhost:0", ("localhost", 0)),
        ("[::1]:1884", ("::1", 1884)),
        ("::1:1884", None),
        ("1883", None),
        (":1883", None),
        ("host:", None),
        ("host:65536", None),
        ("host:-1", None),
        ("host:१", None),
    ],
)
def test_the_listen_option_is_parsed(text, address):
    if address is None:
        with pytest.raises(ValueError, match="is not an address"):
            parse_address(text)
    else:
        assert parse_address(text) == address


def address_of(settings):
    return None if settings.file.http is None else (settings.file.http.bind, settings.file.http.port)


def http_of(tmp_path, text, environ=None, **overrides):
    path = tmp_path / "c.yaml"
    path.write_text(text)
    return address_of(Source(path, environ=environ or {}, **overrides).load())


def test_http_is_enabled_only_without_a_configuration_file_or_by_it(tmp_path):
    assert address_of(Source(environ={}).load()) == ("127.0.0.1", 8080)
    assert Source(environ={}, http="").load().file.http is None
    assert http_of(tmp_path, "topics: []\n") is None
    assert http_of(tmp_path, "http: {}\n") == ("127.0.0.1", 8080)
    assert http_of(tmp_path, "http: {bind: '::1', port: 0}\n") == ("::1", 0)
    assert http_of(tmp_path, "topics: []\n", {"HIGHWAY__HTTP__PORT": "81"}) == ("127.0.0.1", 81)
    assert http_of(tmp_path, "topics: []\n", http="[::1]:82") == ("::1", 82)
    assert http_of(tmp_path, "http: {port: 83}\n", http="") is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "http: {bind: 0.0.0.0}\n",
            "c.yaml:1:14: http.bind: 0.0.0.0 is open to the network, and the HTTP API has no token",
        ),
        ("insecure: true\nhttp: {bind: '::'}\n", "c.yaml:2:14: http.bind: :: is open to the network"),
        ("http: {port: 1883}\nlisteners: {a: {}}\n", "c.yaml:1:1: http: 127.0.0.1 port 1883 is already taken by"),
        ("http: {prot: 1}\n", "c.yaml:1:8: http.prot: unknown key; did you mean 'port'?"),
        ("http: {port: x}\n", "c.yaml:1:14: http.port: a whole number is expected here, not 'x'"),
        ("http: 8080\n", "c.yaml:1:7: http: a section with keys of its own is expected here, not '8080'"),
    ],
)
def test_invalid_http_settings_are_refused(text, expected, tmp_path):
    (problem,) = problems(tmp_path, text)
    assert problem.startswith(expected)


def test_http_on_an_open_address_needs_a_private_token_file(tmp_path):
    text = "http: {bind: 0.0.0.0, token: {file: http-token}}\n"
    secret = tmp_path / "http-token"
    (problem,) = problems(tmp_path, text)
    assert problem.startswith("c.yaml:1:37: http.token.file: ")
    assert "can't be read: No such file" in problem
    secret.write_text("short\n")
    secret.chmod(0o600)
    assert len(problems(tmp_path, text + "limits: 1\n")) == 2  # an error elsewhere doesn't hide this one
    (problem,) = problems(tmp_path, text)
    assert "a token has 16 or more letters" in problem
    secret.write_text("0123456789abcdef\n")
    settings = Source(tmp_path / "c.yaml", environ={}).load()
    assert address_of(settings) == ("0.0.0.0", 8080)
    assert settings.file.http.token.read() == "0123456789abcdef"
    assert "0123456789abcdef" not in to_yaml(settings)
    secret.chmod(0o644)
    (problem,) = problems(tmp_path, text)
    assert "all users of this machine can read it" in problem


def test_http_on_an_open_address_needs_a_token_also_on_the_command_line():
    with pytest.raises(ConfigError, match=r"--http: http.bind: 192\.0\.2\.1 is open .* the HTTP API has no token"):
        Source(environ={}, http="192.0.2.1:80").load()
    with pytest.raises(ConfigError, match="--http: http: '80' is not an address: write HOST:PORT"):
        Source(environ={}, http="80").load()
