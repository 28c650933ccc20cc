"""A socket that the proxy leaves open fails whichever test runs when it is collected."""

import asyncio
import contextlib
import gc
import socket

import pytest

from tests.harness.fault_proxy import FaultProxy
from tests.harness.timing import PATIENCE_S


@pytest.mark.parametrize("turns", range(8))
def test_a_connection_that_arrives_just_before_the_end_is_closed(turns, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as target, socket.socket() as client:
        client.settimeout(PATIENCE_S)
        with FaultProxy(target.getsockname()[1]) as proxy:
            stop = proxy._stop

            async def connect_and_stop():
                client.connect(("127.0.0.1", proxy.port))
                for _ in range(turns):
                    await asyncio.sleep(0)
                await stop()

            monkeypatch.setattr(proxy, "_stop", connect_and_stop)
        gc.collect()
        with contextlib.suppress(ConnectionResetError):
            assert client.recv(1) == b""
