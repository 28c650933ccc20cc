"""An idle broker loads only the features that it uses, and no import stalls the event loop later.

Each scenario turns features on in a running broker, and uses them. Features that share a library are in different
scenarios, because the first one would load it for the other.
"""

import ast
import json
import signal
import socket
import sys
from importlib.util import resolve_name

import pytest

from tests.harness.access import return_code
from tests.harness.broker_process import ROOT, BrokerProcess, free_port, wait_until
from tests.harness.certificates import Authority
from tests.harness.http import request
from tests.harness.issuer import Issuer
from tests.harness.login_services import LoginService, emqx
from tests.harness.protobuf_types import descriptor_set
from tests.harness.raw_client import RawClient
from tests.harness.web_socket import WebSocket
from tests.server.health.notifications import notify
from tests.sinks.conftest import secret_file
from tests.sinks.servers import WebServer

pytestmark = pytest.mark.slow

NAMING_IMPORTS = """
import runpy, sys, threading

class Finder:
    def find_spec(name, *_):
        if sys._getframe(2).f_code.co_name == "_find_and_load_unlocked":  # not a mere look for a library
            sys.stderr.write(f"imports {name} in {threading.current_thread().name}\\n")

sys.meta_path.insert(0, Finder)
runpy.run_module("highway", run_name="__main__")
"""
# The lazy imports of these files need no scenario.
NOT_ON_A_RUNNING_LOOP = {
    "commands and builds": ("cli/", "importing/", "speedups/"),
    "before the listeners open": ("__init__.py", "tasks.py", "broker/__init__.py"),
    "before a node's listeners open": ("server/engines.py", "jetstream/access.py", "broker/parts.py"),
    "only on a node, where `broker/parts.py` has loaded them": (
        "server/health/groups.py",
        "server/health/ordered_nodes.py",
    ),
    "in the thread that loads plugins": ("server/access/plugin_libraries.py",),
}
BCRYPT = "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW"  # of U*U
ARGON2 = "$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$" + "A" * 43
SCENARIOS = {}


def loads(*modules):
    """Register a scenario, and the modules that it must load."""

    def register(play):
        SCENARIOS[play] = modules
        return play

    return register


class WatchedBroker(BrokerProcess):
    def __init__(self, directory):
        self.http_port = free_port()
        super().__init__(directory, topics=[{"topic": "#", "log": "all"}], http={"port": self.http_port})
        self.program = [sys.executable, "-c", NAMING_IMPORTS]
        self.environment = {"HIGHWAY_NO_SPEEDUPS": "1"}  # the finder of compiled modules would come first

    def edit(self, **settings):
        """Reload by a signal, because a request would load the HTTP API."""
        mark = len(self.stderr)
        self.config.write_text(json.dumps(json.loads(self.config.read_text()) | settings))
        self.process.send_signal(signal.SIGHUP)
        assert "failed" not in self.wait_for_line("reload failed|is in force", since=mark)

    def add_listener(self, name, **keys):
        self.edit(listeners=json.loads(self.config.read_text())["listeners"] | {name: {"bind": "127.0.0.1", **keys}})

    def publish(self, topic, payload=b'{"temp": 1}'):
        with self.client("sensor") as sensor:
            sensor.publish(topic, payload)


def refusing_address():
    return f"127.0.0.1:{free_port()}"


@loads(
    "highway.server.http.application",
    "highway.sinks.unpack.trial",
    "prometheus_client.core",
    "prometheus_client.exposition",
    "prometheus_client.metrics_core",
    "prometheus_client.utils",
)
def http_api(broker):
    for path in "/", "/readyz", "/metrics", "/api/v1/overview", "/api/v1/devices", "/api/v1/config":
        assert request(broker.http_port, path).status == 200
    broker.publish("a/1")
    body = json.dumps({"topics": ["a/#"], "unpack": {"to": "b/{id}"}}).encode()
    assert request(broker.data / "admin.sock", "/api/v1/sinks/up/trial", method="POST", body=body).status == 200


@loads("highway.bridge.bridge", "highway.bridge.health_alarms", "highway.bridge.websocket")
def bridge_over_websocket(broker):
    with socket.create_server(("127.0.0.1", 0)) as centre:
        address = f"127.0.0.1:{centre.getsockname()[1]}"
        broker.edit(bridges={"up": {"addresses": [address], "transport": "websocket", "topics": ["a/# out 1"]}})
        with centre.accept()[0] as link:
            assert link.recv(4) == b"GET "


@loads("highway.server.network.websocket", "argon2", "bcrypt", "highway.config.tls.revocation", "cryptography")
def listeners_and_passwords(broker):
    port = free_port()
    broker.add_listener("pages", port=port, websocket="/mqtt")
    with RawClient(port) as client:
        client.socket = WebSocket(client.socket)
        client.login("page")
    secret_file(broker.directory / "passwd", f"anna:{BCRYPT}\nbert:{ARGON2}\n")
    broker.edit(auth={"password_file": "passwd"})
    assert return_code(broker.connect(), "a", username="anna", password=b"U*U") == 0
    assert return_code(broker.connect(), "b", username="bert", password=b"wrong") != 0
    authority = Authority(broker.directory)
    files = {"certfile": authority.server().both, "cafile": authority.cafile, "crlfile": authority.revoke()}
    broker.add_listener("tls", port=free_port(), tls={key: str(path) for key, path in files.items()})


@loads("highway.server.access.issuer_keys", "highway.config.auth.key_sets")
def tokens(broker):
    with Issuer() as issuer:
        broker.edit(auth=issuer.auth())
        wait_until(lambda: return_code(broker.connect(), "page", username="token", password=issuer.token()) == 0)


@loads("highway.server.access.plugins", "highway.server.access.backend", "highway.server.access.amqtt_plugins")
def plugins(broker):
    with LoginService(emqx) as service:
        login = {"url": f"{service.url}/auth", "fields": {"username": "%u", "password": "%P", "clientid": "%c"}}
        broker.edit(auth={"backend": {"answer": "json", "login": login}, "plugin_timeout": "1m"})
        assert return_code(broker.connect(), "c", username="d1", password=b"secret") == 0
    broker.edit(auth={"plugins": {"tests.harness.plugins.OnePassword": {"word": "sesame"}}, "plugin_timeout": "1m"})
    assert return_code(broker.connect(), "c", username="d1", password=b"sesame") == 0


@loads("highway.sinks.creation", "aiohttp", "highway.sinks.notify.urls", "apprise", "requests")
def posting_sinks(broker):
    with WebServer() as web:
        posting = {"topics": ["a/#"], "http": {"url": f"http://{web.address}/hook"}}
        broker.edit(sinks={"hook": posting, "phone": notify(broker.directory, web, "phone", topics=["a/#"])})
        wait_until(lambda: broker.publish("a/1") or {"/hook", "/phone"} <= {taken.path for taken in web.taken})


@loads(
    "asyncpg",
    "highway.sinks.kafka.producer",
    "highway.exporting.parquet",
    "pyarrow",
    "pyarrow.parquet",
    "highway.config.forwarders.unpack_descriptors",
    "highway.sinks.unpack.cbor_format",
    "highway.sinks.unpack.msgpack_format",
    "highway.sinks.unpack.protobuf_format",
    "highway.sinks.unpack.sparkplug",
)
def other_sinks(broker):
    (broker.directory / "farm.desc").write_bytes(descriptor_set({"Reading": ["int32 level"]}))
    targets = {
        "database": {"postgresql": {"url": f"postgresql://highway@{refusing_address()}/plant", "table": "readings"}},
        "lake": {"kafka": {"servers": [refusing_address()], "topic": "readings"}},
        "archive": {"parquet": {"directory": str(broker.directory / "archive")}},
        "cbor": {"unpack": {"format": "cbor", "to": "b/cbor"}},
        "msgpack": {"unpack": {"format": "msgpack", "to": "b/msgpack"}},
        "proto": {"unpack": {"format": "protobuf", "descriptors": "farm.desc", "message": "farm.Reading", "to": "b/p"}},
    }
    sparkplug = {"topics": ["spBv1.0/#"], "unpack": {"format": "sparkplug", "to": "b/{group}/{node}/{device}"}}
    broker.edit(sinks={name: {"topics": ["a/#"], **target} for name, target in targets.items()} | {"edge": sparkplug})
    broker.publish("a/1")
    broker.wait_for_line("^(?!imports ).*database.*refused")


@pytest.mark.parametrize("play", SCENARIOS, ids=lambda play: play.__name__)
def test_a_feature_is_loaded_at_its_first_use_and_outside_the_event_loop(tmp_path, play):
    with WatchedBroker(tmp_path) as broker:
        broker.publish("idle/1")
        play(broker)
        ready = broker.stderr.index("highway: ready")
        for module in SCENARIOS[play]:
            broker.wait_for_line(f"^imports {module} in", since=ready)
        on_the_loop = broker.lines("^imports .* in MainThread", since=ready)
    assert not on_the_loop, "\n".join(["await `load_module` first, or use the module in a thread", *on_the_loop])


def test_an_idle_broker_and_its_status_load_no_large_library(tmp_path):
    with WatchedBroker(tmp_path) as broker:
        assert request(broker.http_port, "/api/v1/status").status == 200
    loaded = [line.split()[1] for line in broker.lines("^imports ")]
    optional = {module for modules in SCENARIOS.values() for module in modules} | {"amqtt", "duckdb", "jwt", "nats"}
    assert optional.intersection(loaded) == {"highway.server.http.application", "aiohttp"}


def lazy_imports_in(path):
    """Yield the modules that a file imports lazily, or inside a function."""
    text = path.read_text("utf-8")
    tree = ast.parse(text if "\nlazy " in text or "PLC0415" in text else "")  # ruff wants the latter in a function
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    nested = [node for function in functions for node in ast.walk(function)]
    for node in [*(node for node in tree.body if getattr(node, "is_lazy", False)), *nested]:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield resolve_name("." * node.level + node.module, ".".join(path.relative_to(ROOT).parent.parts))


def test_every_lazy_import_of_the_server_has_a_scenario_and_only_one_module_imports_by_name():
    exempt = tuple(f"{ROOT}/highway/{start}" for starts in NOT_ON_A_RUNNING_LOOP.values() for start in starts)
    paths = [path for path in (ROOT / "highway").rglob("*.py") if not str(path).startswith(exempt)]
    played = {module for modules in SCENARIOS.values() for module in modules}
    assert [(path, module) for path in paths for module in lazy_imports_in(path) if module not in played] == []
    assert [path.name for path in paths if "import_module" in path.read_text("utf-8")] == ["imports.py"]
