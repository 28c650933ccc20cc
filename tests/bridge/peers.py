"""Run brokers of other makes, as the other end of a bridge, and an HTTP proxy."""

import contextlib
import json
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.broker_process import wait_until


def _mosquitto(directory, port, more):
    if shutil.which("mosquitto") is None:
        pytest.skip("mosquitto is not installed")
    return "mosquitto", f"listener {port} 127.0.0.1\nallow_anonymous true\n{more}\n"


def _nats_server(directory, port, more):
    settings = f'server_name: a\nlisten: "127.0.0.1:-1"\njetstream {{store_dir: "{directory}"}}\n'
    return Path(sys.executable).with_name("nats-server"), f'{settings}mqtt {{listen: "127.0.0.1:{port}"}}\n{more}\n'


def _amqtt(directory, port, more):
    settings = {
        "listeners": {"default": {"type": "tcp", "bind": f"127.0.0.1:{port}"}},
        "plugins": {"amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True}},
    }
    return Path(sys.executable).with_name("amqtt"), json.dumps(settings)


def _tinyproxy(directory, port, more):
    if shutil.which("tinyproxy") is None:
        pytest.skip("tinyproxy is not installed (Debian: tinyproxy-bin)")
    return "tinyproxy", "-d", f"Port {port}\nListen 127.0.0.1\nTimeout 600\n{more}\n"


_MAKES = {"tinyproxy": _tinyproxy, "mosquitto": _mosquitto, "nats-server": _nats_server, "amqtt": _amqtt}


@contextlib.contextmanager
def running(make, directory, port, more=""):
    """Run a broker or proxy on a port of 127.0.0.1, with `more` lines in its configuration. The end is a kill."""
    *command, text = _MAKES[make](directory, port, more)
    config, output = directory / f"{make}-{port}.conf", directory / f"{make}-{port}.log"
    config.write_text(text)
    with output.open("wb") as file, subprocess.Popen([*command, "-c", config], stdout=file, stderr=file) as process:

        def listens():
            assert process.poll() is None, output.read_text()
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
                return True
            return False

        try:
            wait_until(listens, every=0.05)
            yield
        finally:
            process.kill()
