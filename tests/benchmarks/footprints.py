"""The figures of `absolutes` for one sensor: the memory of its connection and session, and its bytes on a bridge."""

import ssl
from contextlib import ExitStack
from pathlib import Path

from tests.benchmarks.fleet_clients import Client, Clients
from tests.benchmarks.peers import mosquitto, program
from tests.benchmarks.rows import varied_readings
from tests.benchmarks.running import Running
from tests.bridge.conftest import Bridged
from tests.harness.access import SiteBroker
from tests.harness.broker_process import BrokerProcess
from tests.harness.certificates import Authority
from tests.harness.fault_proxy import FaultProxy
from tests.harness.web_socket import WebSocket

__all__ = ["connections", "link", "sessions"]

LIMITS = {"connect_rate_per_address": "unlimited"}


def connections(folder: Path, count: int = 5000) -> dict[str, float]:
    """Return the memory that an idle connection adds, with each transport, and that its subscription adds."""
    authority = Authority(folder / "ca")
    certificate = authority.server()
    listeners = {
        "TCP": {},
        "WebSocket": {"websocket": "any"},
        "TLS": {"tls": {"certfile": str(certificate.certfile), "keyfile": str(certificate.keyfile)}},
    }
    found = {}
    for transport, listener in listeners.items():
        tls = ssl.create_default_context(cafile=authority.cafile) if transport == "TLS" else None
        (folder / transport).mkdir()
        with SiteBroker(folder / transport, {"local": listener}, limits=LIMITS) as broker, ExitStack() as stack:
            empty, sensors = broker.rss_bytes(), []
            for number in range(count):
                sensor = stack.enter_context(broker.dial(tls=tls))
                if transport == "WebSocket":
                    sensor.socket = WebSocket(sensor.socket)
                sensor.login(f"s{number}", keep_alive=600)
                sensors.append(sensor)
            found[f"an idle connection over {transport}, KiB"] = (broker.rss_bytes() - empty) / count / 1024
            for number, sensor in enumerate(sensors):
                assert sensor.subscribe((f"fleet/s{number}/cmd/#", 1)) == [1]
            found[f"the same over {transport} with a subscription, KiB"] = (broker.rss_bytes() - empty) / count / 1024
    return found


def sessions(folder: Path, count: int = 20_000) -> dict[str, float]:
    """Return the memory that an offline session with one wildcard subscription adds."""
    topics = [{"topic": "fleet/#", "log": "fleet"}]
    with BrokerProcess(folder, topics=topics, limits=LIMITS) as broker, Clients(broker.port) as clients:
        empty = broker.rss_bytes()
        for number in range(count):
            sensor = clients.connect(f"s{number}", topic_filter=f"fleet/s{number}/cmd/#", clean=False)
            sensor.on_ready = Client.disconnect
        clients.serve_until_ready()
        return {"an offline session with a subscription, KiB": (broker.rss_bytes() - empty) / count / 1024}


def link(folder: Path, count: int = 20_000) -> dict[str, float]:
    """Return the bytes of MQTT, in both directions, for each reading that a bridge sends: of a backlog, and live."""
    with BrokerProcess(folder) as central:
        found = {
            "a reading on a bridge to Highway, bytes": _link_bytes(folder / "gateway", central.port, "5", count),
            "a live reading on a bridge to Highway, bytes": _live_bytes(folder / "live", central.port, count // 100),
        }
    if path := program("mosquitto"):
        with Running(mosquitto(path), folder / "mosquitto") as other:
            other.start()
            for protocol in ("5", "3.1.1"):
                name = f"a reading on a bridge to mosquitto, MQTT {protocol}, bytes"
                found[name] = _link_bytes(folder / protocol, other.port, protocol, count)
    return found


def _live_bytes(folder: Path, port: int, count: int) -> float:
    with FaultProxy(port) as proxy:
        gateway = Bridged(folder, proxy.port, topics=[{"from": "highway/#", "to": "%t"}], notifications="off")
        with gateway.process, gateway.process.client("devices") as devices:
            gateway.wait_until_connected()
            before = proxy.bytes_forwarded
            for number, reading in enumerate(varied_readings(count)):
                devices.publish(f"highway/{number % 500:03}/readings", reading)
                gateway.wait_until_sent()
            return (proxy.bytes_forwarded - before) / count


def _link_bytes(folder: Path, port: int, protocol: str, count: int) -> float:
    messages = [(f"highway/{number % 500:03}/readings", each) for number, each in enumerate(varied_readings(count))]
    with FaultProxy(port) as proxy:
        topics = [{"from": "highway/#", "to": "%t"}]
        gateway = Bridged(folder, proxy.port, topics=topics, protocol=protocol, notifications="off")
        with gateway.process, Clients(gateway.process.port) as clients:
            gateway.command("pause", "up")
            gateway.wait_for(lambda status: status["state"] == "paused")
            clients.connect("devices").publish_all(messages)
            gateway.command("resume", "up")
            gateway.wait_for(lambda status: status["acknowledged"] >= count)
            return proxy.bytes_forwarded / count
