"""The commands of the guide to pre-shared keys work."""

import shutil

import pytest

from tests.harness.broker_process import free_port
from tests.harness.guides import blocks
from tests.integration.page_terminal import Terminal


def test_the_guide_to_access_admits_a_device_with_a_preshared_key(tmp_path):
    if not (shutil.which("openssl") and shutil.which("mosquitto_pub")):
        pytest.skip("openssl or mosquitto_pub is not installed")
    terminal, port = Terminal("access.md", tmp_path), str(free_port())
    terminal.waiting = [(command.replace("8883", port), shown) for command, shown in terminal.waiting]
    terminal.run(">> keys")
    (listener,) = (block for block in blocks(terminal.page, "yaml") if "psk:" in block)
    terminal.configure(listener.replace("8883", port).replace("0.0.0.0", "127.0.0.1"))
    with terminal.running("highway serve -c highway.yaml"):
        terminal.run("--psk-identity")
