"""`highway config init --network` writes a secure site, or changes nothing."""

import errno
import os
import pwd
import stat
import tempfile
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from highway.cli.console.exits import Exit
from highway.cli.steps import network_site
from highway.config import Source
from highway.foundations import installed
from tests.harness.guides import ROOT, blocks, section
from tests.harness.machine import needs_root
from tests.harness.network_site import follow_printed_steps, secrets_in

pytestmark = pytest.mark.slow

INIT = ("config", "init", "--network", "broker.example")
SECRET_FILES = ("http-token", "passwd", "server.key")
USER = "daemon"  # every Linux has it


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def modes(folder):
    return {path.name: stat.S_IMODE(path.stat().st_mode) for path in folder.rglob("*")}


def certificate():
    return x509.load_pem_x509_certificate(Path("server.pem").read_bytes())


@pytest.fixture(params=[0o000, 0o077], ids=oct)
def _any_umask(request):
    earlier = os.umask(request.param)
    yield
    os.umask(earlier)


@pytest.mark.sampled
@pytest.mark.parametrize("options", [[], ["--https"]])
def test_the_printed_commands_lead_to_a_tls_publish_and_its_chart(options, tmp_path):
    follow_printed_steps(tmp_path / "anna's site", options=options)


@pytest.mark.usefixtures("_any_umask")
def test_a_new_site_is_private_and_gives_no_warning(highway, tmp_path):
    ran = highway(*INIT)
    assert (ran.code, ran.err) == (0, "")
    unusual = {name: mode for name, mode in modes(tmp_path).items() if mode != 0o644}
    assert unusual == {"conf.d": 0o755} | dict.fromkeys(SECRET_FILES, 0o600)
    assert highway("config", "check", "highway.yaml")[::2] == (0, "")
    stored = b"".join(filter(None, contents(tmp_path).values())).decode()
    assert [user for user, secret in secrets_in(ran.out).items() if secret not in stored] == [
        "north",
        "south",
        "office",
    ]
    assert certificate().public_key().curve.name == "secp256r1"
    assert not certificate().extensions.get_extension_for_class(x509.BasicConstraints).value.ca


@pytest.mark.parametrize(
    ("settings", "fate"),
    [
        (None, "keeps messages for 90d"),
        ("defaults: {retention: 30d}", "keeps messages for 30d"),
        ("unmatched: reject\ntopics: [{topic: plant/#}]", "are refused"),
        ("topics: [{topic: greenhouse/+}]", None),
    ],
)
def test_the_command_says_how_long_readings_without_an_entry_are_kept(settings, fate, highway):
    if settings:
        Path("highway.yaml").write_text(f"auth: {{anonymous: true}}\n{settings}")
    ran = highway(*INIT)
    assert ran.code == 0, ran.err
    said = [line for line in ran.out.splitlines() if "greenhouse/# has no topic entry" in line]
    assert [fate in line for line in said] == ([True] if fate else [])


def test_the_site_has_the_settings_of_the_manual_steps(highway):
    highway(*INIT)
    (by_hand,) = blocks(section((ROOT / "docs/access.md").read_text("utf-8"), "Set up a site by hand"), "yaml")
    assert yaml.safe_load(Path("conf.d/network.yaml").read_text()) == yaml.safe_load(by_hand)


@pytest.mark.parametrize(("options", "bind"), [([], "127.0.0.1"), (["--https"], "0.0.0.0")])
def test_the_dashboard_leaves_loopback_only_with_https(options, bind, highway):
    highway(*INIT, *options)
    http = Source(Path("highway.yaml")).load().file.http
    assert (http.bind, http.tls is not None) == (bind, bool(options))
    assert highway("config", "check", "highway.yaml")[::2] == (0, "")


@pytest.mark.parametrize(
    ("typed", "names"),
    [
        (["Broker.Example."], ["broker.example"]),
        (["pi", "192.0.2.10", "pi"], ["pi", "192.0.2.10"]),
        (["pi.local, 192.0.2.10"], ["pi.local", "192.0.2.10"]),
        (["[2001:DB8::1]"], ["2001:db8::1", "::1"]),
        (["a" * 60 + ".example"], ["a" * 60 + ".example"]),
        (["localhost"], []),
    ],
)
def test_the_certificate_has_the_given_hosts_and_this_machine(typed, names, highway):
    assert highway("config", "init", *(f"--network={text}" for text in typed)).code == 0
    found = certificate().extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    hosts = {*names, "localhost", "127.0.0.1"}
    addresses = hosts & {"192.0.2.10", "127.0.0.1", "2001:db8::1", "::1"}
    assert sorted(map(str, found.get_values_for_type(x509.IPAddress))) == sorted(addresses)
    assert sorted(found.get_values_for_type(x509.DNSName)) == sorted(host for host in hosts if ":" not in host)
    binds = {listener.bind for listener in Source(Path("highway.yaml")).load().file.listeners.values()}
    assert ("::" in binds) == (":" in typed[0])


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        *((["--network", text], "write it like") for text in ("", "mqtts://pi", "pi:8883", "10.0.0.0/8", "10.0.0.256")),
        (["--network", "*.example"], "wildcard"),
        (["--network", "0.0.0.0"], "this machine's host name"),
        (["--network", "gewächshaus.example"], "Punycode"),
        (["--network", "pi", "192.0.2.10"], "write --network 192.0.2.10"),
        (["--network", "pi", "--force"], "leave out --force"),
        (["--https"], "needs --network"),
    ],
)
def test_a_mistake_gets_advice_and_writes_nothing(words, advice, highway, tmp_path):
    ran = highway("config", "init", *words)
    assert (ran.code, contents(tmp_path)) == (Exit.USAGE, {})
    assert advice in ran.err


@pytest.mark.parametrize("is_link", [False, True])
@pytest.mark.parametrize("name", [*SECRET_FILES, "server.pem", "conf.d/network.yaml"])
def test_no_file_is_overwritten(name, is_link, highway, tmp_path):
    Path(name).parent.mkdir(exist_ok=True)
    if is_link:
        Path(name).symlink_to("missing")
    else:
        Path(name).write_text("mine")
    before = contents(tmp_path)
    ran = highway(*INIT)
    assert (ran.code, ran.out, contents(tmp_path)) == (Exit.REFUSED, "", before)
    assert f"already has {name}" in ran.err


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("highway.yaml", "memory_budget: 8MiB"),
        ("highway.yaml", (ROOT / "config/gateway.yaml").read_text("utf-8")),
        ("compose.yaml", "services: {}"),
        ("topics.yaml", "- {topic: a/#, log: a}"),
    ],
    ids=["small", "gateway", "other program", "topics"],
)
def test_an_existing_configuration_is_kept(name, text, highway):
    Path(name).write_text(text, "utf-8")
    assert highway(*INIT).code == 0
    assert Path(name).read_text("utf-8") == text
    assert "0.0.0.0:8883" in highway("config", "check", "highway.yaml").out


@pytest.mark.parametrize("name", ["highway.yaml", "conf.d/z.yaml"])
@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("auth: {password_file: users}", "auth.password_file"),
        ("auth: {anonymous: true, acl: [{allow: publish, topic: '#'}]}", "auth.acl"),
        ("{insecure: true, listeners: {lan: {bind: 0.0.0.0, port: 1884}}}", "listeners.lan"),
        ("auth: {anonymous: true, acl: []}", "auth.acl"),
        ("listeners: {secure: {port: 1884}}", "listeners.secure"),
        ("listeners: {other: {port: 8883}}", "listeners.other"),
        ("http: {token: {file: token}}", "http"),
    ],
)
def test_a_broker_that_has_its_own_access_settings_is_refused(name, text, key, highway, tmp_path):
    Path("conf.d").mkdir()
    Path(name).write_text(text)
    for private in ("users", "token"):
        Path(private).touch(0o600)
    Path("token").write_text("a" * 32)
    before = contents(tmp_path)
    ran = highway(*INIT)
    assert (ran.code, contents(tmp_path)) == (Exit.REFUSED, before)
    assert f"in {key};" in ran.err


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), KeyboardInterrupt()])
@pytest.mark.parametrize("folder", [".", "new/site"])
def test_a_site_whose_secrets_were_not_printed_is_removed(folder, error, highway, monkeypatch, tmp_path):
    def fail(*_):
        raise error

    Path("passwd").touch()
    Path("passwd").chmod(0o660)
    monkeypatch.setattr(network_site, "say", fail)
    assert highway(*INIT, folder).code == Exit.FAILURE
    assert contents(tmp_path) == {tmp_path / "passwd": b""}
    assert modes(tmp_path) == {"passwd": 0o660}


@needs_root
def test_root_gives_the_files_to_the_owner_of_the_folder(highway, tmp_path):
    os.chown(tmp_path, 1234, 1234)
    assert highway(*INIT, "site").code == 0
    assert {path.stat().st_uid for path in tmp_path.rglob("*")} == {1234}


@pytest.fixture
def etc(highway, monkeypatch):
    """The folder /etc/highway of a machine with the unit. Other users can't enter the folders of pytest."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        monkeypatch.setenv(installed.ROOT, name)
        for folder in ("lib/systemd/system", "var/lib/highway"):
            (root / folder).mkdir(parents=True)
        (root / "lib/systemd/system/highway.service").write_text(f"[Service]\nUser={USER}\n")
        highway("config", "init", root / "etc/highway")
        for path in (root, *root.rglob("*")):
            path.chmod(0o755 if path.is_dir() else 0o644)
        yield root / "etc/highway"


@needs_root
@pytest.mark.usefixtures("_any_umask")
def test_the_service_can_read_its_secrets_but_not_change_them(etc, highway):
    (etc / "passwd").touch(0o600)
    ran = highway(*INIT, etc)
    assert "systemctl restart highway\n" in ran.out, ran.err
    for name in SECRET_FILES:
        found = (etc / name).stat()
        assert (found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)) == (0, pwd.getpwnam(USER).pw_gid, 0o640)
    assert highway("config", "check").code == 0


def test_a_site_elsewhere_says_that_the_service_is_unchanged(etc, highway):
    assert f"the installed broker is unchanged; its folder is {etc}" in highway(*INIT).err


def test_a_service_without_an_account_gets_advice(etc, highway):
    (etc.parents[1] / "lib/systemd/system/highway.service").write_text("[Service]\nUser=no-such-user\n")
    assert "useradd --system --user-group no-such-user" in highway(*INIT, etc).err
    assert not (etc / "conf.d").exists()


@pytest.mark.parametrize("names", [["broker.yml"], ["site7.yaml", "highway.yaml"]])
def test_another_broker_in_the_folder_does_not_get_the_new_settings(names, highway, tmp_path):
    for name in names:
        Path(name).write_text("listeners: {local: {port: 1884}}")
    before = contents(tmp_path)
    assert f"would also apply to a broker that runs with {names[0]};" in highway(*INIT).err
    assert contents(tmp_path) == before


@pytest.mark.parametrize("text", ["{insecure: true, auth: {anonymous: true}}", "auth: {anonymous: true}", "http: null"])
def test_a_later_file_that_undoes_the_new_settings_is_refused(text, highway, tmp_path):
    Path("conf.d").mkdir()
    Path("conf.d/z.yaml").write_text(text)
    before = contents(tmp_path)
    ran = highway(*INIT)
    assert (ran.code, contents(tmp_path)) == (Exit.REFUSED, before)
    assert "nothing was changed" in ran.err


def test_a_closed_pipe_is_answered_with_the_news_that_the_files_are_gone(highway, tmp_path, monkeypatch):
    def closed(*_):
        raise BrokenPipeError(errno.EPIPE, "Broken pipe")

    monkeypatch.setattr(network_site, "_print_secrets", closed)
    ran = highway(*INIT)
    assert (ran.code, "the new files were removed" in ran.err, contents(tmp_path)) == (Exit.FAILURE, True, {})
