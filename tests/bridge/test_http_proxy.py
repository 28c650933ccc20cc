"""A bridge connects through an HTTP proxy."""

import asyncio
from contextlib import asynccontextmanager, closing

import pytest

from highway.bridge.connection import ConnectionFailedError, open_tcp
from highway.config.forwarders.bridges import BridgeSection
from tests.bridge.commands import in_loop
from tests.bridge.conftest import Bridged, wait_until_subscribed
from tests.bridge.in_process import new_bridge
from tests.bridge.messages import numbers, publish, stored
from tests.bridge.peers import running
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.fault_proxy import FaultProxy
from tests.harness.timing import PATIENCE_S

PASSWORD = "opensesame"
LOGIN = f"BasicAuth site7 {PASSWORD}"
ESTABLISHED = b"HTTP/1.1 200 OK\r\n\r\n"


def proxy_settings(directory, port, password=PASSWORD):
    file = directory / "proxy.password"
    file.touch(0o600)
    file.write_text(f"{password}\n")
    return {"url": f"http://127.0.0.1:{port}", "username": "site7", "password": {"file": str(file)}}


def central_broker(directory, port, certified_name=None, **listener):
    """Return a broker with a second listener, and the TLS settings that a bridge needs for that listener."""
    central, settings = BrokerProcess(directory), {}
    if certified_name:
        authority = Authority(directory)
        files = authority.server()
        files.write(authority._ca.issue_cert(certified_name))
        listener["tls"] = {"certfile": str(files.certfile), "keyfile": str(files.keyfile)}
        settings["tls"] = {"cafile": str(authority.cafile)}
    central.write_config({"listeners": {"local": {"port": central.port}, "gateways": {"port": port, **listener}}})
    return central, settings


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("certified_name", [None, "localhost"], ids=["plain", "tls"])
@pytest.mark.parametrize("transport", ["tcp", "websocket"])
def test_messages_arrive_once_and_in_order_across_a_proxy_restart(tmp_path, new_gateway, transport, certified_name):
    port, proxy_port = free_port(), free_port()
    listener = {"websocket": "any"} if transport == "websocket" else {}
    central, settings = central_broker(tmp_path, port, certified_name, **listener)
    settings |= {"transport": transport, "topics": ["plant/# out 1", "commands/# in 1"]}

    def send(first):
        publish(gateway.process, "plant/a", *numbers(100, first=first))
        publish(central, "commands/a", *numbers(100, first=first))

    with central, FaultProxy(port) as link:
        with running("tinyproxy", tmp_path, proxy_port, LOGIN):
            proxy = proxy_settings(tmp_path, proxy_port)
            gateway = new_gateway(link.port, addresses=[f"localhost:{link.port}"], proxy=proxy, **settings)
            wait_until_subscribed(central)
            send(0)
            gateway.wait_until_sent()
            link.stall()  # so that messages are in flight when the proxy is killed
            send(100)
        link.flow()
        gateway.wait_for(lambda status: f"proxy 127.0.0.1:{proxy_port}: " in str(status["error"]))
        send(200)
        with running("tinyproxy", tmp_path, proxy_port, LOGIN):
            assert gateway.wait_until_sent()["resent"] > 0
            wait_until(lambda: b"299" in stored(gateway.process, "commands/a"), every=0.1)
        assert stored(central, "plant/a") == stored(gateway.process, "commands/a") == numbers(300)


@pytest.mark.slow
def test_the_password_is_reread_and_tls_verifies_the_name_of_the_broker(tmp_path, new_gateway):
    port, proxy_port = free_port(), free_port()
    central, settings = central_broker(tmp_path, port, certified_name="127.0.0.1")  # the proxy's host
    with central, running("tinyproxy", tmp_path, proxy_port, LOGIN):
        proxy = proxy_settings(tmp_path, proxy_port, f"not{PASSWORD}")
        gateway = new_gateway(port, addresses=[f"localhost:{port}"], proxy=proxy, **settings)
        gateway.wait_for(lambda status: f"proxy 127.0.0.1:{proxy_port}: refused with HTTP 40" in str(status["error"]))
        proxy_settings(tmp_path, proxy_port)
        gateway.wait_for(lambda status: "certificate verify failed" in str(status["error"]))
        without_proxy = {"addresses": [f"127.0.0.1:{port}"], "topics": ["plant/# out 1"], **settings}
    with central:
        gateway.process.write_config({"bridges": {"up": without_proxy}})
        code, out, err = highway("reload", "--data-dir", gateway.process.data)
        assert code == 0, err
        gateway.wait_until_connected()
    assert PASSWORD not in str([out, err, gateway.process.stderr])


@asynccontextmanager
async def proxy_that_answers(response):
    """Yield the settings of a proxy that connects to nothing, and its requests. With None, the proxy stays silent."""
    requests = []

    async def serve(reader, writer):
        with closing(writer):
            if response is None:
                await reader.read()
            else:
                requests.append(await reader.readuntil(b"\r\n\r\n"))
                writer.write(response)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield {"url": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"}, requests


@pytest.mark.slow
@pytest.mark.parametrize(
    ("address", "target"),
    [("büro.invalid:8883", b"xn--bro-hoa.invalid:8883"), ("[::1]:1", b"[::1]:1"), ("a\r\nb:1", b"a%0D%0Ab:1")],
)
@in_loop
async def test_the_failback_probe_passes_the_unresolved_name_to_the_proxy(gateway, address, target):
    async with proxy_that_answers(b"HTTP/1.1 100 Continue\n\n" + ESTABLISHED) as (proxy, requests):
        bridge = await new_bridge(gateway, addresses=[address], proxy=proxy)
        assert not await bridge._failback._first_address_answers(), "the proxy has closed the tunnel"
    assert requests == [b"CONNECT %b HTTP/1.1\r\nHost: %b\r\n\r\n" % (target, target)]


FAILURES = {
    "refused with HTTP 403 Forbidden; .* allow CONNECT": b"HTTP/1.0 403 \x1b[2J\r\n\r\n<html>",
    "refused with HTTP 407 .* check `username`": b"HTTP/1.1 407\r\n\r\n",
    "refused with HTTP 599$": b"HTTP/1.1 599 Odd\r\n\r\n",
    "closed the connection": b"HTTP/1.1 200",
    "sent an invalid HTTP response": b"220 mail\r\n\r\n",
    "sent an invalid": b"HTTP/1.1 200 OK\r\n" + b"a" * 70_000,
    "unexpected data": ESTABLISHED + b"\x20\x03\0\0\0",
    "no answer within": None,
}


@pytest.mark.parametrize("error", FAILURES)
@in_loop
async def test_a_failure_names_the_proxy(error):
    async with proxy_that_answers(FAILURES[error]) as (proxy, _):
        section = BridgeSection(addresses=["centre.invalid:1"], topics=["a"], proxy=proxy)
        with pytest.raises(ConnectionFailedError, match=rf"^proxy 127.0.0.1:\d+: {error}"):
            await open_tcp("centre.invalid:1", section, PATIENCE_S if FAILURES[error] else 0.2)


@pytest.mark.parametrize(
    ("change", "mode", "expected"),
    [
        ({}, 0o600, "proxy.password"),
        ({}, 0o644, "chmod"),
        ({"url": f"http://site7:{PASSWORD}@proxy:3128"}, 0o600, "must not contain a password"),
        ({"url": f"site7:{PASSWORD}/#@proxy"}, 0o600, "must not contain a password"),
        ({"url": f"http://proxy?password={PASSWORD}"}, 0o600, "write http://HOST:PORT"),
        ({"url": "http://proxy:70000"}, 0o600, "write http://HOST:PORT"),
        ({"url": "https://proxy"}, 0o600, "TLS to the proxy"),
        ({"password": PASSWORD}, 0o600, "a secret is not written here"),
        ({"username": f"site7:{PASSWORD}"}, 0o600, "can't contain ':'"),
        ({"username": None}, 0o600, "needs a `username`"),
        (f"http://site7:{PASSWORD}@proxy:3128", 0o600, "bridges.up.proxy"),
    ],
    ids=range(11),  # the id is part of `tmp_path`, which the output contains
)
def test_the_configuration_is_checked_without_showing_the_password(tmp_path, change, mode, expected):
    proxy = proxy_settings(tmp_path, 3128)
    (tmp_path / "proxy.password").chmod(mode)
    gateway = Bridged(tmp_path / "gateway", 1, proxy=change if isinstance(change, str) else proxy | change)
    code, out, err = highway("config", "show", "-c", gateway.process.config)
    assert (code == 0) == (not change and mode == 0o600)
    assert expected in out.decode() + err
    assert PASSWORD not in out.decode() + err
