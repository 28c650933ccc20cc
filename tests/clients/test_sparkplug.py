"""Birth certificates of Sparkplug B, from real edge nodes."""

import json
import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.clients.conftest import CLIENTS
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import highway
from tests.harness.guides import ROOT, blocks
from tests.harness.raw_client import RawClient

CERTIFICATES = "$sparkplug/certificates/spBv1.0/"


def edge_node(kind: str, port: int, stdout: int | None = None) -> subprocess.Popen[bytes]:
    """Start an edge node of the group `plant`, which has the name of its library."""
    if kind == "pysparkplug":
        # It needs an older paho-mqtt than the other tests.
        modules = CLIENTS / "python_modules"
        if not modules.is_dir():
            pytest.skip("pysparkplug is not installed: pip install --target tests/clients/python_modules pysparkplug")
        program = [sys.executable, str(CLIENTS / "sparkplug_node.py")]
        return subprocess.Popen([*program, str(port), kind], env={"PYTHONPATH": str(modules)}, stdout=stdout)
    if not (CLIENTS / "node_modules" / kind).is_dir():
        pytest.skip(f"{kind} is not installed: npm install in tests/clients")
    return subprocess.Popen(["node", str(CLIENTS / "sparkplug_node.js"), str(port), kind], stdout=stdout)


def certificates(client: RawClient, topic_filter: str, count: int) -> dict[str, tuple[bytes, bool]]:
    """Return the payloads and RETAIN flags of `count` messages that a new subscription gets, by topic."""
    client.subscribe((topic_filter, 1))
    return {message.topic: (message.payload, message.retain) for message in client.messages(count)}


@pytest.mark.parametrize("kind", ["pysparkplug", "sparkplug-client"])
def test_applications_that_connect_later_get_the_birth_certificates(kind: str, tmp_path: Path) -> None:
    births = {f"spBv1.0/plant/NBIRTH/{kind}", f"spBv1.0/plant/DBIRTH/{kind}/pump"}
    broker = BrokerProcess(tmp_path, sparkplug_certificates=True)
    with broker:
        with broker.client("host") as host:
            host.subscribe(("spBv1.0/+/+/#", 1))
            process = edge_node(kind, broker.port)
            try:
                sent = {}
                while not births <= sent.keys():
                    (message,) = host.messages(1)
                    sent[message.topic] = message.payload
            finally:
                process.kill()
                process.wait()
        expected = {"$sparkplug/certificates/" + topic: (sent[topic], True) for topic in births}
        with broker.client("late") as late:
            assert certificates(late, CERTIFICATES + "#", 2) == expected
        broker.restart()
        with broker.client("later") as later:
            assert certificates(later, f"{CERTIFICATES}plant/NBIRTH/+", 1).items() <= expected.items()


@pytest.mark.parametrize("kind", ["pysparkplug", "sparkplug-client"])
def test_edge_nodes_understand_the_rebirth_request_of_the_guide(kind: str, tmp_path: Path) -> None:
    """The specification demands a timestamp, and pysparkplug crashes without one."""
    (commands,) = [one for one in blocks((ROOT / "docs" / "devices.md").read_text("utf-8"), "sh") if "Rebirth" in one]
    write, send = commands.replace("GROUP", "plant").replace("NODE", kind).split("highway ")
    *words, file = send.split()
    start_s = int(time.time())
    subprocess.run(["/bin/sh", "-ec", write], cwd=tmp_path, check=True)

    with BrokerProcess(tmp_path) as broker, edge_node(kind, broker.port, subprocess.PIPE) as process:

        def is_received() -> bool:
            assert highway(*words, tmp_path / file, "-p", str(broker.port)).code == 0
            return bool(select.select([process.stdout], [], [], 1)[0])

        try:
            wait_until(is_received)
            time_ms, values = json.loads(process.stdout.readline())
        finally:
            process.kill()
    assert values == {"Node Control/Rebirth": True}
    assert start_s <= time_ms / 1000 <= time.time()
