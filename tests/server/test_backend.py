"""`auth.backend` in a running broker, with the recipes of the manual."""

import asyncio
import ssl
import subprocess
import sys
import threading
from contextlib import ExitStack
from urllib.parse import parse_qsl, urlsplit

import psutil
import pytest
import yaml

from highway.config.auth.backend import BackendSection
from highway.server.access.backend import HttpBackend
from highway.server.access.backend_answers import NoAnswerError
from highway.server.access.plugins import MAX_BACKEND_REQUESTS
from tests.harness import login_services, packets, packets5
from tests.harness.access import SiteBroker, add_users, return_code
from tests.harness.broker_process import free_port, wait_until
from tests.harness.guides import ROOT, blocks
from tests.harness.http import request
from tests.harness.login_services import LoginService, emqx
from tests.harness.raw_client import CONNACK, PUBACK, RawClient
from tests.harness.raw_client5 import RawClient5
from tests.harness.timing import PATIENCE_S

PAGE = (ROOT / "docs/login-backend.md").read_text("utf-8")
SERVICES = {
    "Check topics": emqx,
    "EMQX": emqx,
    "VerneMQ": login_services.vernemq,
    "RabbitMQ": login_services.rabbitmq,
    "mosquitto-go-auth": login_services.go_auth,
}
DENIED = 0x87
WAITED_OUT = "5s"  # for tests of an outage; their other requests must also end within it on a busy machine
CLIENT = {"%u": "d1", "%c": "c", "%a": "127.0.0.1", "%P": "secret"}


def recipe(title, service, **more):
    """Return `auth` of the first example below a heading."""
    text = blocks(PAGE.partition(f"# {title}\n")[2], "yaml")[0]
    return yaml.safe_load(text.replace("https://api.example", service.url))["auth"] | {"plugin_timeout": "1m", **more}


@pytest.fixture
def service():
    with LoginService(emqx) as running:
        yield running


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:
        topics = [{"topic": "#", "log": "all", "durability": "FAST"}]
        yield lambda auth, **more: stack.enter_context(SiteBroker(tmp_path, auth=auth, topics=topics, **more))


def connect(broker, user, client_id=None, **settings):
    return RawClient5.connected(broker.port, client_id or user, username=user, **{"password": b"secret", **settings})


def code(broker, user, password):
    with broker.dial() as client:
        return return_code(client, "trial", username=user, password=password)


def problems(broker):
    return " ".join(one["text"] for one in request(broker.data / "admin.sock", "/api/v1/status").json()["attention"])


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("title", SERVICES)
def test_a_recipe_works_with_a_service_for_that_broker(start, service, title):
    service.answer = SERVICES[title]
    broker = start(recipe(title, service))
    assert code(broker, "d1", b"guess") == 4
    device, ingest = connect(broker, "d1"), connect(broker, "ingest")
    assert ingest.subscribe(("devices/#", 1)) == [1]
    assert device.subscribe(("devices/d1/#", 1), ("devices/#", 1)) == [1, DENIED]
    assert device.publish("devices/d2/t", b"foreign") == DENIED
    assert device.publish("devices/d1/t", b"own") == 0
    assert [device.message().payload, ingest.message().payload] == [b"own", b"own"]
    assert device.subscribe(("$replay/earliest/devices/d1/#", 1)) == [DENIED]
    with broker.dial() as client:  # like VerneMQ, Highway by default refuses a client whose will is denied
        will = ("devices/d2/state", b"gone", 0, False)
        assert return_code(client, "w", username="d1", password=b"secret", will=will) == (
            5 if title in ("VerneMQ", "Check topics") else 0
        )
    assert not broker.lines("warning: .*auth|secret|guess")


@pytest.mark.slow
def test_only_needs_password_keeps_a_login_without_a_password_from_the_service(start, service):
    service.answer = lambda _: (200, "allow")
    auth = recipe("RabbitMQ", service)
    broker = start(auth)
    assert [code(broker, "d1", None), code(broker, "d1", b""), service.asked] == [4, 4, []]
    assert code(broker, "d1", b" ") == 0
    del auth["backend"]["needs_password"]
    broker.reload(auth=auth)
    assert [code(broker, "d1", None), code(broker, "d1", b"")] == [0, 0]
    auth["backend"]["needs_password"] = True
    broker.reload(auth=auth | {"anonymous": True})
    assert [code(broker, "d1", None), code(broker, None, None)] == [4, 0]


@pytest.mark.slow
def test_the_recipe_for_vernemq_takes_status_204_for_a_no(start, service):
    service.answer = lambda _: (204, "")
    assert code(start(recipe("VerneMQ", service)), "d1", b"guess") == 4


@pytest.mark.slow
def test_a_wrong_api_key_is_a_health_problem_until_a_reload_reads_the_right_one(start, service, tmp_path):
    service.answer = lambda asked: emqx(asked) if asked.headers["X-Api-Key"] == "key-right" else (401, "key-wrong?")
    (tmp_path / "api.key").touch(0o600)
    (tmp_path / "api.key").write_text("key-wrong\n")
    broker = start(recipe("Check logins", service, plugin_timeout=WAITED_OUT), logging={"level": "debug"})
    assert code(broker, "d1", b"secret") == 3
    assert f"the `login` request to {service.url}/auth: HTTP status 401; check `url`, `fields`" in problems(broker)
    broker.wait_for_line("auth.backend can't decide: the `login` request")
    (tmp_path / "api.key").write_text("key-right\n")
    said = broker.reload(auth=recipe("Check logins", service))
    assert "its files have changed" in said
    assert (code(broker, "d1", b"secret"), problems(broker)) == (0, "")
    assert "key-" not in said + "".join(broker.stderr) + (broker.data / "last-good.yaml").read_text()


@pytest.mark.slow
def test_the_parameters_of_a_url_reach_only_the_service(start, service):
    service.answer = lambda asked: (500, asked.query)
    auth = recipe("EMQX", service, plugin_timeout="100ms")
    auth["backend"]["login"]["url"] += "?k=s3cr3t-1"
    broker = start(auth, logging={"level": "debug"})
    assert code(broker, "d1", b"secret") == 3
    shown = problems(broker)
    assert f"the `login` request to {service.url}/auth?(hidden)" in shown
    broker.wait_for_line("auth.backend can't decide: .*the `login` request")
    auth["backend"]["login"]["url"] += "&s3cr3t-2"
    shown += broker.reload(auth=auth | {"plugin_timeout": "1m"})
    service.answer = lambda asked: emqx(asked) if asked.query == "k=s3cr3t-1&s3cr3t-2" else (500, "")
    assert code(broker, "d1", b"secret") == 0
    assert broker.lines("only clients that .*/auth")
    assert "s3cr3t" not in shown + "".join(broker.stderr) + (broker.data / "last-good.yaml").read_text()


@pytest.mark.slow
def test_a_wrong_url_drops_no_reading(start, service):
    broker = start(recipe("EMQX", service, plugin_timeout=WAITED_OUT))
    ingest = connect(broker, "ingest")
    ingest.subscribe(("#", 1))
    sensor = broker.client("d1", username="d1", password=b"secret")
    service.answer = lambda _: (404, "")
    sensor.send(packets.publish("devices/d1/t", b"reading", qos=1, packet_id=1))
    sensor.ping()  # fails if an acknowledgement comes first
    assert "the `publish` request" in problems(broker)
    service.answer = emqx
    sensor.expect(PUBACK)
    assert ingest.message().payload == b"reading"


@pytest.mark.slow
@pytest.mark.parametrize("topic_filter", ["devices/d1/#", "$share/g/devices/d1/#"])
def test_a_withdrawn_filter_pauses_a_subscription_without_receive(start, service, topic_filter):
    broker = start(recipe("EMQX", service))
    sensor, app = connect(broker, "ingest"), connect(broker, "d1")
    assert app.subscribe((topic_filter, 1)) == [1]
    sensor.publish("devices/d1/t", b"before")
    assert app.message().payload == b"before"
    service.answer = lambda _: (200, {"result": "deny"})
    service.asked.clear()
    broker.reload()
    sensor.publish("devices/d1/t", b"after")
    wait_until(lambda: service.asked)
    assert app.subscribe(("devices/d1/other", 1)) == [DENIED]
    app.ping()
    assert app.waiting_messages() == []
    service.answer = emqx
    broker.reload()
    assert app.message().payload == b"after"


@pytest.mark.slow
def test_history_needs_a_rule_and_the_service_unless_the_user_is_exempt(start, service):
    broker = start(recipe("EMQX", service))
    own, foreign = ("$replay/earliest/devices/d1/#", 1), ("$replay/earliest/devices/d2/#", 1)
    device, ingest = connect(broker, "d1"), connect(broker, "ingest")
    assert device.subscribe(own) + ingest.subscribe(own) == [DENIED, 1]
    broker.reload(auth=recipe("EMQX", service, acl=[{"allow": "replay", "topic": "#"}]))
    assert device.subscribe(own, foreign) == [1, DENIED]


@pytest.mark.slow
def test_clients_that_need_no_backend_do_not_wait_for_it(start, service, tmp_path, authority):
    released = threading.Event()
    service.answer = lambda asked: released.wait(PATIENCE_S) and emqx(asked)
    users, server = add_users(tmp_path / "passwd", "ingest"), authority.server()
    plugins = {"tests.harness.plugins.Topics": {"record_file": str(tmp_path / "asked")}}
    tls = {"certfile": str(server.certfile), "keyfile": str(server.keyfile), "cafile": str(authority.cafile)}
    auth = recipe("EMQX", service, password_file="passwd", plugins=plugins)
    broker = start(auth, listeners={"local": {}, "secure": {"tls": tls}})
    fleet = [broker.dial() for _ in range(MAX_BACKEND_REQUESTS + 8)]
    for number, device in enumerate(fleet):
        device.send(packets5.connect(f"d{number}", username=f"d{number}", password=b"secret"))
    wait_until(lambda: len(service.asked) >= MAX_BACKEND_REQUESTS)

    assert connect(broker, "ingest", password=users["ingest"]["password"]).subscribe(("ingest/a", 1)) == [1]
    context = ssl.create_default_context(cafile=authority.cafile)
    context.load_cert_chain(authority.client("pump").both)
    pump = RawClient(broker.ports["secure"])
    pump.socket = context.wrap_socket(pump.socket, server_hostname="localhost")
    assert return_code(pump, "pump") == 0
    assert len(service.asked) == MAX_BACKEND_REQUESTS

    released.set()
    assert {device.expect(CONNACK)[1] for device in fleet} == {0}


@pytest.mark.slow
def test_the_backend_is_the_last_plugin(start, service):
    broker = start(recipe("EMQX", service, plugins={"tests.harness.plugins.OnePassword": {"word": "sesame"}}))
    assert (code(broker, "d1", b"secret"), service.asked) == (4, [])
    assert (code(broker, "d1", b"sesame"), len(service.asked)) == (4, 1)
    service.answer = lambda _: (204, "")
    assert code(broker, "d1", b"sesame") == 0


@pytest.mark.slow
def test_a_backend_needs_no_amqtt():
    program = """
import asyncio, sys
from highway.config import Source
from highway.server.access.authenticator import load_authenticator
backend = {"answer": "json", "login": {"url": "http://127.0.0.1/", "fields": {"password": "%P"}}}
for auth in ({"anonymous": True}, {"backend": backend}):
    load_authenticator(Source(values={"auth": auth}).load().auth, asyncio.new_event_loop(), None, None).close()
    print([name for name in ("amqtt", "aiohttp") if name in sys.modules])
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n['aiohttp']\n"


# Requests.


def is_connected_to(url):
    return any(one.raddr and one.raddr.port == urlsplit(url).port for one in psutil.Process().net_connections("tcp"))


def log_in(url, *clients, headers=None, **keys):
    """Return whether the service accepts each client."""
    login = {"url": url, "fields": {"username": "%u", "password": "%P", "clientid": "%c"}, "headers": headers or {}}

    async def ask():
        backend = HttpBackend(BackendSection.model_validate({"answer": "json", "login": login, **keys}))
        try:
            return [await backend.accepts(CLIENT | client) for client in clients or [{}]]
        finally:
            await backend.close()
            if url.startswith("https:"):  # aiohttp may return before TLS has shut down, which needs this loop
                await asyncio.to_thread(wait_until, lambda: not is_connected_to(url), what="the end of the connection")

    return asyncio.run(ask())


@pytest.mark.parametrize("form", ["json", "form", "query"])
def test_the_text_of_a_client_stays_text(service, form):
    text = 'ü €&password=secret;a+b%26%P#?/"},\\\r\nX: ${y}'
    clients = {"%u": text, "%P": text}, {"%u": "%P", "%P": "%u"}, {"%P": "secret\udcff"}
    assert log_in(f"{service.url}/auth", *clients, format=form) == [False] * 3
    assert [asked.fields for asked in service.asked] == [
        {"username": text, "password": text, "clientid": "c"},
        {"username": "%P", "password": "%u", "clientid": "c"},
    ]


@pytest.mark.parametrize("form", ["json", "form", "query"])
def test_the_parameters_of_a_url_are_sent_beside_the_fields(service, form):
    assert log_in(f"{service.url}/auth?kind=login&vhost=%2F&site=a%26b%2B+c&kind=", format=form) == [True]
    constants = [("kind", "login"), ("vhost", "/"), ("site", "a&b+ c"), ("kind", "")]
    fields = [("username", "d1"), ("password", "secret"), ("clientid", "c")] if form == "query" else []
    assert parse_qsl(service.asked[0].query, keep_blank_values=True) == constants + fields


def test_cookies_are_not_kept(service):
    service.answer = lambda _: (204, "", ("Set-Cookie", "session=d1"))
    assert log_in(service.url.replace("127.0.0.1", "localhost"), {}, {}) == [True, True]
    assert [asked.headers["Cookie"] for asked in service.asked] == [None, None]


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ((307, "", ("Location", "https://new.example/?k=secret")), "to https://new.example; redirects aren't followed"),
        ((200, "x" * 200_000), "longer than 64 KiB"),
        ((200, "x", ("Content-Encoding", "gzip")), "compressed"),
        ((200, "x", ("Transfer-Encoding", "chunked")), "incomplete or not HTTP"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_failure_is_named_without_the_password(service, answer, expected):
    service.answer = lambda _: answer
    with pytest.raises(NoAnswerError, match=expected) as raised:
        log_in(f"{service.url}?k=secret", answer="status", format="query")
    assert "secret" not in str(raised.value)


def test_a_refused_connection_is_no_answer():
    with pytest.raises(NoAnswerError, match="Connection refused; check `url`"):
        log_in(f"http://127.0.0.1:{free_port()}")


@pytest.mark.parametrize(("query", "headers"), [("", {"vernemq-hook": "(hidden)"}), ("?(hidden)", {})])
def test_a_hidden_value_of_a_copy_is_not_sent(service, query, headers):
    with pytest.raises(NoAnswerError, match="hides a value"):
        log_in(service.url + query, headers=headers)
    assert service.asked == []


def test_the_certificate_of_the_service_is_verified(authority):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(authority.server().both)
    with LoginService(emqx, context) as service:
        with pytest.raises(NoAnswerError, match=r"TLS failed: .* auth\.backend\.cafile"):
            log_in(f"{service.url}/auth")
        assert log_in(f"{service.url}/auth", cafile=str(authority.cafile)) == [True]
