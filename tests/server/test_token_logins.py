"""Token logins at a running broker: beside the other login methods, and through reloads, restarts and outages."""

import asyncio
import ssl
import subprocess
import sys
from contextlib import ExitStack

import pytest

from highway import Broker
from highway.broker.access.authentication import Login
from highway.clock import SystemClock
from highway.config import Source
from highway.metrics import Histogram
from highway.server.access import authenticator, issuer_keys
from highway.server.access.issuer_keys import KEYS_FILE
from highway.server.access.token_trial import try_token
from highway.tasks import Tasks
from tests.harness import packets5
from tests.harness.access import SiteBroker, add_users, ask_users
from tests.harness.broker_process import ROOT, wait_until
from tests.harness.http import request
from tests.harness.issuer import KEYS, OWN_TOPICS, Issuer, Key, key_set
from tests.harness.raw_client import CONNACK
from tests.harness.raw_client5 import RawClient5
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer

ID_IN_USE, REFUSED, NOT_AUTHORIZED, UNAVAILABLE, BANNED = 0x85, 0x86, 0x87, 0x88, 0x8A
PLUGIN = {"tests.harness.plugins.OnePassword": {"word": "sesame"}}
LASTING = {"clean_start": False, "session_expiry_interval": 600}


class Site(SiteBroker):
    """A broker that runs in this process, so that tests can shorten its pauses."""

    running = None

    def start(self):
        self.running = Broker(self.config).__enter__()
        return self

    def stop(self):
        running, self.running = self.running, None
        if running is not None:
            running.__exit__()

    def restart(self):
        self.stop()
        return self.start()

    def code(self, password, username="token", client_id="page", listener="local", context=None, **settings):
        with RawClient5(self.ports[listener]) as client:
            if context is not None:
                client.socket = context.wrap_socket(client.socket, server_hostname="localhost")
            client.send(packets5.connect(client_id, username=username, password=password, **settings))
            return client.expect(CONNACK)[1]

    def page(self, token, client_id="page", **settings):
        return RawClient5.connected(self.port, client_id, username="token", password=token, **settings)

    def get(self, path):
        return request(self.data / "admin.sock", f"/api/v1/{path}").json()


@pytest.fixture
def issuer():
    with Issuer() as running:
        yield running


@pytest.fixture
def start(tmp_path, issuer, monkeypatch):
    """Starts a broker. `auth` is added to the issuer's section `auth:`."""
    monkeypatch.setattr(authenticator, "FAILURE_DELAY_S", 0)
    monkeypatch.setattr(issuer_keys, "PAUSE_S", 0.05)
    with ExitStack() as stack:

        def start(auth=(), **settings):
            site = Site(tmp_path, auth=issuer.auth() | dict(auth), **settings)
            stack.callback(site.stop)
            return site.start()

        yield start


@pytest.mark.slow
@pytest.mark.parametrize("username", ["token", "jwt-bert", None])
def test_the_token_gives_the_user_whatever_name_the_client_sends(start, issuer, username):
    with RawClient5.connected(start().port, "page", username=username, password=issuer.token("anna")) as page:
        assert page.subscribe(("users/jwt-anna/#", 1), ("users/jwt-bert/#", 1)) == [1, NOT_AUTHORIZED]


def test_the_identity_has_the_claims_and_the_expiry(issuer, tmp_path):
    settings = Source(values={"auth": issuer.auth()}).load()
    claims = issuer.claims(customer="acme")

    async def log_in():
        loop, tasks = asyncio.get_running_loop(), Tasks(SystemClock())
        plain = authenticator.load_authenticator(settings.auth, loop, tasks, Histogram())
        checking = await plain.with_tokens(tmp_path, SystemClock())
        await checking.issuer_keys.start(tasks)
        answer = loop.create_future()
        checking.authenticate(Login("page", "token", issuer.key.sign(claims)), answer.set_result)
        await answer
        await tasks.close()
        return answer.result()

    identity = asyncio.run(log_in())
    assert (identity.user, identity.claims, identity.expires_ms) == ("jwt-anna", claims, claims["exp"] * 1000)


@pytest.mark.slow
def test_a_refusal_gives_its_reason_but_not_the_token(start, issuer, tmp_path, caplog):
    add_users(tmp_path / "passwd", "pump")
    site, valid = start({"password_file": "passwd"}), issuer.token()
    for reason, username, password in [
        ("user 'jwt-anna': the token expired at", "token", issuer.token(exp=1000)),
        ("but auth.jwt.issuer is", "token", issuer.token(iss="https://other.example")),
        ("is not among the issuer's signing keys", "token", issuer.token(key=Key("other"))),
        ("without `Bearer`", "token", b"Bearer " + valid),
        ("the token is in the user name", valid.decode(), None),
        ("the token is in the user name", f"Bearer {valid.decode()}", b"unused"),
        ("wrong user name or password", issuer.token(iss="https://other.example").decode(), b"unused"),
        ("user 'pumb': wrong user name or password", "pumb", b"a password"),
    ]:
        assert site.code(password, username) == REFUSED
        (row,) = site.get("devices")["devices"]
        assert reason in row["refusal"]["reason"]
        assert reason in caplog.text
        assert "eyJ" not in f"{row}{caplog.text}"


def test_users_with_a_password_are_checked_by_it_and_no_token_poses_as_them(start, issuer, tmp_path):
    pump = add_users(tmp_path / "passwd", "pump")["pump"]
    site = start(issuer.auth(prefix="") | {"password_file": "passwd"})
    (valve,) = ask_users(site, "POST users", ["valve"]).json()
    for name, secret in ("pump", pump["password"]), ("valve", valve["secret"].encode()):
        assert site.code(secret, name, name) == 0
        assert site.code(issuer.token("anna"), name) == REFUSED
        assert site.code(issuer.token(name), "token", name) == REFUSED
    assert site.code(issuer.token("anna")) == 0


def test_plugins_get_every_password_but_the_tokens_of_the_issuer(start, issuer, tmp_path):
    asked = tmp_path / "asked"
    site = start({"plugins": {"tests.harness.plugins.Logins": {"record_file": str(asked)}}})
    assert site.code(issuer.token(), "valid", "a") == 0
    assert site.code(issuer.token(exp=1000), "expired", "b") == REFUSED
    assert site.code(issuer.token(iss="https://other.example"), "foreign", "c") == 0
    assert site.code(b"sesame", "plain", "d") == 0
    assert asked.read_text().split() == ["foreign", "plain"]


def test_topic_plugins_see_the_user_of_the_token(start, issuer, tmp_path):
    plugins = {"tests.harness.plugins.Topics": {"record_file": str(tmp_path / "asked")}}
    site = start({"plugins": plugins, "acl": [{"allow": "subscribe", "topic": "#"}]})
    with site.page(issuer.token()) as page:
        assert page.subscribe(("jwt-anna/a", 1), ("token/a", 1)) == [1, NOT_AUTHORIZED]


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"plugins": PLUGIN}, {"password_file": "passwd"}], ids="".join)
def test_an_invalid_token_never_becomes_an_anonymous_login(start, issuer, tmp_path, more):
    (tmp_path / "passwd").touch(0o600)
    site, valid = start({"anonymous": True, **more}), issuer.token()
    invalid = [issuer.token(exp=1000), issuer.token(iss="other"), issuer.token(padding="x" * 16_384)]
    for password in (*invalid, valid[:60], valid[1:], b"undefined"):
        assert [site.code(password, username) for username in ("token", None)] == [REFUSED, REFUSED]
    assert site.code(None, None) == 0


def test_a_name_without_a_token_gives_no_permissions(start):
    with RawClient5.connected(start({"anonymous": True}).port, "page", username="jwt-anna") as client:
        assert client.subscribe(("users/jwt-anna/#", 1)) == [NOT_AUTHORIZED]


def test_a_listener_can_decline_tokens(start, issuer, caplog):
    site = start(listeners={"local": {}, "plant": {"auth": {"jwt": False, "anonymous": True}}})
    assert site.code(issuer.token(), listener="plant") == REFUSED
    assert "this listener accepts no tokens" in caplog.text
    assert site.code(b"ignored", "sensor", "sensor", listener="plant") == 0
    assert site.code(issuer.token()) == 0


@pytest.mark.slow
def test_certificates_work_beside_tokens(start, issuer, authority):
    tls = {"certfile": str(authority.server("tokens").both), "cafile": str(authority.cafile)}
    site = start(listeners={"either": {"tls": tls}, "only": {"tls": tls | {"login": "certificate"}}})
    plain, certified = (ssl.create_default_context(cafile=authority.cafile) for _ in range(2))
    certified.load_cert_chain(authority.client("pump").both)
    logins = [
        ("either", None, "pump"),
        ("either", b"ignored", "pump"),
        ("either", issuer.token(), "jwt-anna"),
        ("only", issuer.token(), "pump"),
    ]
    for number, (listener, password, user) in enumerate(logins):
        assert site.code(password, "any", f"c{number}", listener, certified, **LASTING) == 0
        assert site.session(f"c{number}")["user"] == user
    assert site.code(issuer.token(), listener="only", context=plain) == NOT_AUTHORIZED


def test_the_user_of_the_token_becomes_the_client_id(start, issuer):
    site = start(listeners={"local": {"use_username_as_clientid": True}})
    with site.page(issuer.token("bert")) as bert:
        assert site.code(issuer.token("anna"), "jwt-bert", **LASTING) == 0
        assert site.code(issuer.token("carl", key=issuer.publish("second")), None, **LASTING) == 0
        bert.ping()
    assert [site.session(name)["user"] for name in ("jwt-anna", "jwt-carl")] == ["jwt-anna", "jwt-carl"]


@pytest.mark.slow
def test_a_session_belongs_to_the_user_of_its_token(start, issuer):
    site = start()
    assert site.code(issuer.token("anna"), **LASTING) == 0
    site.restart()
    assert site.code(issuer.token("bert"), **LASTING) == ID_IN_USE
    with site.page(issuer.token("anna"), **LASTING) as page:
        assert page.session_present


def test_a_ban_applies_to_the_user_of_a_token(start, issuer):
    site = start()
    with site.page(issuer.token("anna")) as page:
        assert site.run("ban", "user", "jwt-anna").code == 0
        page.expect_disconnect(NOT_AUTHORIZED)
    assert [site.code(issuer.token(name)) for name in ("anna", "bert")] == [BANNED, 0]


@pytest.mark.slow
def test_the_wait_for_a_key_does_not_count_towards_the_connect_timeout(start, issuer, monkeypatch):
    monkeypatch.setattr("highway.server.access.key_fetching.TIMEOUT_S", 1.5)
    site = start(limits={"connect_timeout": "300ms"})
    issuer.may_answer.clear()
    assert site.code(issuer.token(key=Key("second"))) == UNAVAILABLE


# Reloads.


def test_connections_and_keys_survive_a_reload_during_an_outage(start, issuer, tmp_path):
    site = start()
    wait_until((site.data / KEYS_FILE).exists)
    (site.data / KEYS_FILE).unlink()
    issuer.is_down = True
    with site.page(issuer.token()) as page:
        add_users(tmp_path / "passwd", "pump")
        site.reload(auth=issuer.auth() | {"password_file": "passwd"})
        assert page.subscribe(("users/jwt-anna/#", 1)) == [1]
    assert site.code(issuer.token()) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "change", ["issuer", "audience", "audience_claim", "prefix", "user_claim", "removal", "listener", "password"]
)
def test_a_reload_ends_the_connections_whose_tokens_no_longer_fit(start, issuer, tmp_path, change):
    add_users(tmp_path / "passwd", "jwt-anna")
    changes = {
        "issuer": {"auth": issuer.auth(issuer=issuer.url + "2")},
        "removal": {"auth": {"anonymous": True, "plugins": PLUGIN, "acl": [OWN_TOPICS]}},
        "listener": {"listeners": {"local": {"auth": {"jwt": False}}}},
        "password": {"auth": issuer.auth() | {"password_file": "passwd"}},
    }
    site = start()
    with site.page(issuer.token()) as page:
        site.reload(**changes.get(change) or {"auth": issuer.auth(**{change: "other"})})
        page.expect_disconnect(NOT_AUTHORIZED)


def test_a_reload_turns_tokens_on(start, issuer):
    site = start()
    site.reload(auth={"anonymous": True})
    assert "auth.jwt" in site.reload(auth=issuer.auth())
    assert site.code(issuer.token()) == 0


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["reload", "new key"])
def test_a_fetch_ends_only_the_connections_of_a_withdrawn_key(start, issuer, cause):
    kept, new = Key("kept"), Key("new")
    issuer.published = [issuer.key, kept]
    site = start()
    with site.page(issuer.token(), "earlier") as page, site.page(issuer.token(key=kept), "other") as other:
        issuer.published = [kept, new]
        if cause == "reload":
            site.reload()
        else:
            assert site.code(issuer.token(key=new)) == 0
        page.expect_disconnect(NOT_AUTHORIZED)
        assert site.code(issuer.token()) == REFUSED
        other.ping()


@pytest.mark.slow
def test_another_url_of_the_keys_ends_no_connection_before_it_has_answered(start, issuer):
    site = start()
    with site.page(issuer.token()) as page:
        issuer.is_down = True
        site.reload(auth=issuer.auth(jwks=issuer.origin + KEYS))
        page.ping()
        issuer.is_down, issuer.published = False, [Key("second")]
        site.reload()
        page.expect_disconnect(NOT_AUTHORIZED)


@pytest.mark.slow
def test_a_reload_applies_an_edited_file_of_keys_at_once(start, issuer, tmp_path, monkeypatch):
    monkeypatch.setattr(issuer_keys, "PAUSE_S", 3600)
    (tmp_path / "keys.json").write_text(key_set(issuer.key))
    site, key = start(issuer.auth(jwks="keys.json")), Key("first")
    with site.page(issuer.token(), "earlier") as page:
        (tmp_path / "keys.json").write_text(key_set(issuer.key, Key("second")))
        site.reload()
        page.ping()
        (tmp_path / "keys.json").write_text(key_set(key))
        assert "the keys have changed" in site.reload()
        page.expect_disconnect(0x87)
    assert [site.code(issuer.token(key=one)) for one in (issuer.key, key)] == [REFUSED, 0]


def test_a_login_that_waits_for_a_key_is_decided_by_the_reloaded_settings(start, issuer, tmp_path):
    site, key = start(), Key("second")
    issuer.may_answer.clear()
    with RawClient5(site.port) as page:
        page.send(packets5.connect("page", password=issuer.token(key=key)))
        wait_until(lambda: len(issuer.times_of(KEYS)) == 2)
        (tmp_path / "keys.json").write_text(key_set(key))
        site.reload(auth=issuer.auth(jwks="keys.json"))
        assert page.expect(CONNACK)[1] == 0


# Restarts.


@pytest.fixture(params=["embedded", pytest.param("jetstream", marks=pytest.mark.slow)])
def storage(request):
    if request.param == "embedded":
        yield {}
        return
    nats = NatsServer()
    yield storage_of(nats)
    nats.end()


@pytest.mark.slow
def test_the_broker_starts_without_its_provider_and_keeps_the_last_keys(storage, start, issuer):
    issuer.is_down = True
    site = start(storage=storage)
    assert site.code(issuer.token()) == UNAVAILABLE
    issuer.is_down = False
    assert site.code(issuer.token()) == 0
    wait_until((site.data / KEYS_FILE).exists)
    issuer.is_down = True
    site.restart()
    assert [site.code(issuer.token(key=key)) for key in (issuer.key, Key("second"))] == [0, UNAVAILABLE]
    assert "tokens" in [item["kind"] for item in site.get("status")["attention"]]


@pytest.mark.slow
def test_a_broker_without_tokens_does_not_import_pyjwt(tmp_path):
    program = (
        "import sys, highway\n"
        f"with highway.Broker({{'data_dir': {str(tmp_path)!r}, 'listeners': {{'local': {{'port': 0}}}}}}):\n"
        "    assert not {'jwt', 'cryptography'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


# Checking a token for a command.


def test_a_trial_explains_its_verdict_and_writes_nothing(issuer, tmp_path):
    listeners = {"local": {}, "plant": {"port": 1884, "auth": {"jwt": False}}}
    settings = Source(values={"auth": issuer.auth(), "data_dir": str(tmp_path), "listeners": listeners}).load()
    token = issuer.token(exp=4_000_000_000, customer="acme")
    identity, *words = try_token(settings, token)
    assert identity.claims["customer"] == "acme"
    assert words == ["the token is valid for user 'jwt-anna' until 2096-10-02T07:06:40.000Z", ""]
    for verdict, reason in [
        (try_token(settings, issuer.token(aud="account")), "`aud` is 'account'"),
        (try_token(settings, issuer.token(key=Key("other"))), "not among the issuer's signing keys"),
        (try_token(settings, token, listener="plant"), "listener plant accepts no tokens"),
        (try_token(settings, token, stored_users={"jwt-anna"}), "has a password"),
        (try_token(Source(values={}).load(), token), "no `auth.jwt`"),
    ]:
        assert verdict.identity is None
        assert reason in verdict.explanation
    assert not list(tmp_path.iterdir())


def test_a_trial_uses_the_brokers_copy_during_an_outage(start, issuer):
    site = start()
    wait_until((site.data / KEYS_FILE).exists)
    issuer.is_down = True
    verdict = try_token(Source(site.config).load(), issuer.token())
    assert verdict.identity.user == "jwt-anna"
    assert "HTTP status 503" in verdict.warning
