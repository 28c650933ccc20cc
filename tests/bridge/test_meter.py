"""A bridge counts the bytes of all its connections, where the system can."""

import asyncio
import os
import socket
import struct
import sys

import pytest

from highway.bridge import meter
from tests.bridge.commands import in_loop
from tests.bridge.in_process import new_bridge
from tests.bridge.tcp_counters import needs_counters
from tests.harness import http
from tests.harness.broker_process import BrokerProcess
from tests.harness.certificates import Authority
from tests.harness.publisher import publish_all


async def send_and_reset(counter):
    """Send 1,000 bytes on a connection that the other side resets."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        reader, writer = await asyncio.open_connection(*server.getsockname())
        counter.attach(writer)
        writer.write(bytes(1000))
        with server.accept()[0] as far:
            far.recv(1000, socket.MSG_WAITALL)
            far.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with pytest.raises(ConnectionResetError):
            await reader.read()
        writer.close()
        counter.detach()


@needs_counters
@in_loop
async def test_short_connections_are_counted_with_their_headers_even_after_a_reset():
    counter = meter.Meter()
    for _ in range(2):
        await send_and_reset(counter)
    sent, received, _ = counter.usage()
    assert 1000 + 3 * 40 <= sent / 2 <= 1000 + 4 * 52  # SYN, ACK and data
    assert 40 <= received / 2 <= 4 * 52


@in_loop
async def test_the_bytes_are_absent_if_the_kernel_has_no_counters(gateway, monkeypatch):
    monkeypatch.setattr(meter, "_TCP_INFO", struct.Struct("1000xB"))  # more than the kernel returns
    bridge = await new_bridge(gateway)
    await send_and_reset(bridge.meter)
    assert not bridge.status().keys() & {"bytes_sent", "bytes_received", "counted_seconds"}


def test_the_bytes_are_absent_outside_linux(monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    assert meter.Meter().usage() is None


@needs_counters
@pytest.mark.slow
def test_the_command_and_the_metrics_show_the_bytes(new_pair):
    pair = new_pair()
    publish_all(pair.gateway.port, "plant/camera", [os.urandom(20_000)])
    pair.wait_until_sent()
    pair.command("pause", "up")
    status = pair.wait_for(lambda status: status["state"] == "paused")
    assert 0 < status["bytes_received"] < 20_000 < status["bytes_sent"]
    shown = pair.command("show", "up")
    metrics = http.request(pair.gateway.data / "admin.sock", "/metrics").body.decode()
    for direction in ("sent", "received"):
        count = status[f"bytes_{direction}"]
        assert f"bytes {direction:<11} {count}\n" in shown
        assert f'highway_bridge_{direction}_bytes_total{{bridge="up"}} {count}' in metrics


@needs_counters
@pytest.mark.slow
def test_failed_tls_handshakes_are_counted(new_gateway, tmp_path):
    certificate = str(Authority(tmp_path / "unknown").server().both)
    central = BrokerProcess(tmp_path)
    tls = {"certfile": certificate, "keyfile": certificate}
    central.write_config({"listeners": {"tls": {"bind": "127.0.0.1", "port": central.port, "tls": tls}}})
    with central:
        status = new_gateway(central.port, tls={}).wait_for(lambda status: status["bytes_received"] > 5000)
    assert "certificate verify failed" in status["error"]
