"""A gateway and a central broker, both real, with a bad link between them."""

import contextlib
import filecmp
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import http
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.closing import _clients_are_closed  # noqa: F401  a fixture
from tests.harness.commands import highway
from tests.harness.fault_proxy import FaultProxy
from tests.harness.timing import PATIENCE_S

TOPICS = [{"topic": "plant/#", "log": "plant"}]
# Short times, so that a test need not wait for a bridge.
QUICK = {"backoff": "20ms..100ms", "connect_timeout": "1s", "ack_timeout": "1s"}
LAYOUTS = {
    "one log": {},
    "two logs": {"entries": ((b"commands/press/#", "press", Durability.SAFE), (b"#", "other", Durability.FAST))},
    "per topic": {"entries": ((b"#", "each", Durability.BALANCED),), "per_topic": {"each": 100}},
}


class Forwarding:
    """A broker with one bridge or sink, `up`."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        directory.mkdir()
        self.process = BrokerProcess(directory, **{"topics": TOPICS, **settings})

    def command(self, *words: str, group: tuple[str, ...] = ("bridge",)) -> str:
        """Run `highway bridge`, or another group of commands, and return what it prints."""
        code, out, err = highway(*group, *words, "--data-dir", self.process.data)
        assert code == 0, err
        return out.decode()

    def status(self) -> dict[str, Any]:
        """Return the state of the bridge from the HTTP API."""
        answer = http.request(self.process.data / "admin.sock", "/api/v1/bridges/up")
        assert answer.status == 200, answer.body
        found: dict[str, Any] = answer.json()
        return found

    def wait_for(self, condition: Callable[[dict[str, Any]], object], *, timeout: float = PATIENCE_S) -> dict[str, Any]:
        """Wait until the state of the bridge fulfils a condition, and return it."""
        found: dict[str, Any] = {}

        def check() -> object:
            found.update(self.status())
            return condition(found)

        try:
            wait_until(check, timeout=timeout, every=0.05)  # each check takes the broker some milliseconds
        except AssertionError:
            raise AssertionError(f"{found}\n" + "\n".join(self.process.stderr[-20:])) from None
        return found

    def wait_until_connected(self) -> None:
        self.wait_for(lambda status: status["state"] == "connected")

    def wait_until_sent(self, *, timeout: float = PATIENCE_S) -> dict[str, Any]:
        """Wait until the other broker has acknowledged everything."""
        return self.wait_for(
            lambda status: status["state"] == "connected" and not status["lag_records"], timeout=timeout
        )


class Bridged(Forwarding):
    """A gateway with a bridge."""

    def __init__(self, directory: Path, port: int, **settings: Any) -> None:
        self.bridge = {
            "addresses": [f"127.0.0.1:{port}"],
            "topics": [{"from": "plant/#", "to": "site7/%t"}],
            "backoff": QUICK["backoff"],  # with a short `ack_timeout`, a busy machine would cause reconnects
            **settings,
        }
        super().__init__(directory, bridges={"up": self.bridge})


class Pair(Bridged):
    """A gateway whose bridge reaches a central broker through a proxy."""

    def __init__(self, directory: Path, proxy: FaultProxy, central: BrokerProcess, **settings: Any) -> None:
        super().__init__(directory, proxy.port, **settings)
        self.central = central
        self.proxy = proxy
        self.gateway = self.process


def first_error(forwarding):
    return forwarding.wait_for(lambda status: status["error"])["error"]


def wait_until_subscribed(central: BrokerProcess) -> None:
    """Wait until a Highway has the incoming filter of a bridge. The bridge's first subscription is to gap notices."""

    def has_filter() -> bool:
        sessions = http.request(central.data / "admin.sock", "/api/v1/sessions").json()
        return any(session["subscriptions"] > 1 for session in sessions)

    wait_until(has_filter, what="the subscription of the bridge")


def save(process: BrokerProcess) -> Path:
    """Copy the data directory while the broker is stopped, and return the copy."""
    process.stop()
    saved = shutil.copytree(process.data, process.directory / "saved", ignore=shutil.ignore_patterns("*.sock"))
    process.start()
    return saved


def restore_in_place(process: BrokerProcess, saved: Path) -> None:
    """Put a copy back as rsync or the rollback of a snapshot does it: unchanged files stay untouched."""
    process.stop()
    for path in [path for path in process.data.rglob("*") if path.is_file()]:
        old = saved / path.relative_to(process.data)
        if old.exists() and filecmp.cmp(old, path, shallow=False):
            old.unlink()
        else:
            path.unlink()
    shutil.copytree(saved, process.data, dirs_exist_ok=True)
    shutil.rmtree(saved)
    process.start()


@pytest.fixture
def gateway(tmp_path_factory):
    """Return a gateway in this process."""
    return BrokerHarness(tmp_path_factory.mktemp("gateway"))


@pytest.fixture
def centre(tmp_path_factory, request):
    """Return a centre in this process; the parameter is a key of LAYOUTS."""
    return BrokerHarness(tmp_path_factory.mktemp("centre"), **LAYOUTS[getattr(request, "param", "one log")])


@pytest.fixture
def new_gateway(tmp_path: Path) -> Iterator[Callable[..., Bridged]]:
    """Start a gateway whose bridge connects to a port; further arguments are settings of the bridge."""
    gateways: list[Bridged] = []

    def new_gateway(port: int, **settings: Any) -> Bridged:
        gateways.append(Bridged(tmp_path / f"gateway{len(gateways)}", port, **settings))
        gateways[-1].process.start()
        return gateways[-1]

    yield new_gateway
    for gateway in gateways:
        if gateway.process.process is not None:
            gateway.process.kill()


@pytest.fixture
def new_pair(tmp_path: Path) -> Iterator[Callable[..., Pair]]:
    """Start a gateway and a central broker; the arguments are settings of the bridge."""
    with contextlib.ExitStack() as stack:

        def new_pair(**settings: Any) -> Pair:
            (tmp_path / "central").mkdir()
            central = BrokerProcess(tmp_path / "central").start()
            proxy = stack.enter_context(FaultProxy(central.port))
            pair = Pair(tmp_path / "gateway", proxy, central, **settings)
            stack.callback(_kill, pair.gateway, central)
            pair.gateway.start()
            return pair

        yield new_pair


def _kill(*processes: BrokerProcess) -> None:
    for process in processes:
        if process.process is not None:
            process.kill()
