"""Run one broker of a topology: the current code in the test's event loop, or a process of 0.17.0 or mosquitto."""

import asyncio
import atexit
import shutil
import subprocess
import tempfile
from contextlib import AsyncExitStack
from functools import cache
from pathlib import Path

import pytest

from highway.config import Source
from highway.server.lifecycle import serving
from tests.bridge.topologies.client import Client
from tests.bridge.topologies.graph import CURRENT, MOSQUITTO, RELEASE
from tests.bridge.topologies.link import HOST
from tests.harness.broker_process import BrokerProcess, free_port
from tests.releases.programs import program_of
from tests.releases.recorded import COMMITS

# Only delays differ from the defaults. A connection waits at its link for as long as an outage lasts.
DELAYS = {"backoff": "10ms..40ms", "connect_timeout": "5m"}


def _topic_lines(bridge):
    # The marks come last, so the other filters are subscribed by the time that a mark arrives.
    marks = [f"{arc.mark_topic} {'in' if arc.is_fetched else 'out'} 1" for arc in bridge.arcs]
    return bridge.topic_lines() + marks


class Member:
    has_log = True

    def __init__(self, folder):
        folder.mkdir()
        self.client = Client(has_log=self.has_log)
        self.is_running = asyncio.Event()

    async def start(self):
        await self._start()
        await self.client.connect(self.port)
        self.is_running.set()

    async def stop(self):
        self.is_running.clear()
        await self._stop()
        await self.client.disconnect()


class Highway(Member):
    def __init__(self, folder):
        super().__init__(folder)
        self._process = BrokerProcess(folder)
        self.port = self._process.port

    def configure(self, ports):
        """`ports` has the port of each bridge's link."""
        sections = {}
        for bridge, port in ports.items():
            limit = {"max_hops": bridge.max_hops} if bridge.max_hops else {}
            sections[bridge.name] = {"addresses": [f"{HOST}:{port}"], "topics": _topic_lines(bridge), **DELAYS, **limit}
        self._process.write_config({"bridges": sections})


class Current(Highway):
    def __init__(self, folder):
        super().__init__(folder)
        self._running = AsyncExitStack()

    async def _start(self):
        source = Source(self._process.config, environ={})
        await self._running.enter_async_context(serving(source.load(), source, _raise))

    async def _stop(self):
        await self._running.aclose()


def _raise(error):
    raise error


@cache
def _release_program():
    """Unpack the release once for each process, because its first start compiles all modules."""
    folder = tempfile.mkdtemp(prefix="highway-release-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return program_of(COMMITS[RELEASE], Path(folder))


class Release(Highway):
    def __init__(self, folder):
        super().__init__(folder)
        self._process.program = _release_program()

    async def _start(self):
        await asyncio.to_thread(self._process.start)

    async def _stop(self):
        if self._process.process is not None:
            await asyncio.to_thread(self._process.kill)


class Mosquitto(Member):
    """It has the settings that docs/bridges.md asks for, and saves its state when it stops."""

    has_log = False

    def __init__(self, folder):
        if shutil.which("mosquitto") is None:
            pytest.skip("mosquitto is not installed")
        super().__init__(folder)
        self.port = free_port()
        self._config = folder / "mosquitto.conf"
        self._process = None

    def configure(self, ports):
        lines = [
            "user root",  # as root, mosquitto would otherwise change to a user that can't write to the folder
            f"listener {self.port} {HOST}",
            "allow_anonymous true",
            "set_tcp_nodelay true",
            "max_queued_messages 1000000",
            "max_inflight_messages 10000",
            "persistence true",
            f"persistence_location {self._config.parent}/",
        ]
        for bridge, port in ports.items():
            lines += [f"connection {bridge.name}", f"address {HOST}:{port}"]
            lines.append("restart_timeout 1 1")  # with only one number, 2.0.11 waits for five seconds or more
            lines.append(f"bridge_protocol_version {'mqttv311' if bridge.is_mqtt_3 else 'mqttv50'}")
            lines += [f"topic {line}" for line in _topic_lines(bridge)]
        self._config.write_text("\n".join(lines) + "\n")

    async def _start(self):
        self._process = await asyncio.create_subprocess_exec("mosquitto", "-c", self._config, stderr=subprocess.DEVNULL)
        while not await self._is_listening():
            assert self._process.returncode is None, f"mosquitto has ended; its settings:\n{self._config.read_text()}"
            await asyncio.sleep(0.01)

    async def _is_listening(self):
        try:
            _, writer = await asyncio.open_connection(HOST, self.port)
        except OSError:
            return False
        writer.close()
        return True

    async def _stop(self):
        if self._process is not None and self._process.returncode is None:
            self._process.terminate()
            await self._process.wait()


MEMBERS = {CURRENT: Current, RELEASE: Release, MOSQUITTO: Mosquitto}
