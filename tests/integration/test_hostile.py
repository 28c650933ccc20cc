"""A client that floods the broker must not delay other clients or fill the memory."""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable

import pytest

from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.raw_client import RawClient

MIB = 1024 * 1024


def flood(client: RawClient, data: bytes, seconds: float) -> None:
    """Send as much as the broker accepts for some seconds, without reading."""
    client.socket.settimeout(0.1)
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(TimeoutError):
            client.socket.send(data)


FLOODS: dict[str, Callable[[], bytes]] = {
    "PINGREQ": lambda: packets.PINGREQ * 50_000,
    "PUBREL": lambda: b"".join(packets.ack(0x62, number) for number in range(1, 20_000)),
    "PUBREC": lambda: b"".join(packets.ack(0x50, number) for number in range(1, 20_000)),
    "SUBSCRIBE": lambda: packets.subscribe(1, ("a", 0)) * 5000,
    "$fetch": lambda: packets.subscribe(1, ("$fetch/0/highway/big/telemetry", 0)) * 2000,
    "PUBLISH": lambda: packets.publish("highway/f/telemetry", bytes(900_000)),
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", FLOODS)
def test_a_flood_from_a_client_that_does_not_read_does_not_affect_others(broker: BrokerProcess, kind: str) -> None:
    with broker.client("steady") as steady:
        steady.publish("highway/big/telemetry", bytes(900_000))
        before = broker.rss_bytes()
        worst = 0.0
        with broker.client("flooding") as flooding:
            thread = threading.Thread(target=flood, args=(flooding, FLOODS[kind](), 1.5))
            thread.start()
            while thread.is_alive():
                worst = max(worst, broker.timed(steady.ping))
                thread.join(0.05)
        steady.ping()
    # The flood lasts longer than a second. Others must get their turn after each read, which may have 64,000 packets.
    assert worst < 1.0
    assert broker.rss_bytes() - before < 300 * MIB
    assert broker.lines("Traceback") == []


def test_clients_are_not_disconnected_after_the_broker_was_suspended(own_broker: BrokerProcess) -> None:
    with own_broker as broker:
        clients = [broker.client(f"c{number}", keep_alive=1) for number in range(5)]
        assert broker.process is not None
        os.kill(broker.process.pid, signal.SIGSTOP)
        try:
            for _ in range(4):
                time.sleep(0.6)  # longer than one and a half times the keep alive
                for client in clients:
                    client.send(packets.PINGREQ)
        finally:
            os.kill(broker.process.pid, signal.SIGCONT)
        for client in clients:
            client.ping()
        assert broker.lines("nothing received for") == []
