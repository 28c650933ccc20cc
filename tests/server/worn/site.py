"""A whole broker on a `CountingLoop`. Its MQTT clients have no sockets, so that thousands can be connected."""

import asyncio
import json
import shutil
import socket
from contextlib import AsyncExitStack, contextmanager

import pytest
from aiohttp import web

from highway.config import Source
from highway.server.lifecycle import serving
from tests.broker.harness import FakeClient
from tests.harness import packets5
from tests.harness.broker_process import SMALL_FILES
from tests.server.health.notifications import notify
from tests.server.worn.counting_loop import ACTIVITY, JOBS

FIELDS = {"temp": {"alarm": {"above": 8}}}
_TOPICS = [
    {"topic": "plant/+/reading", "log": "readings", "fields": FIELDS},
    {"topic": "plant/+/command", "log": "commands"},
    {"topic": "#", "log": "other"},
]
_ALARMS = ["$highway/alarms/#", "+/$highway/alarms/#"]
_DAY_S = 86_400
_PUBLISHED_AT_ONCE = 100


class Site(AsyncExitStack):
    def __init__(self, folder, phone):
        super().__init__()
        self._folder = folder
        self._phone = phone
        self._running = AsyncExitStack()

    def _source(self, name, **settings):
        usual = {"data_dir": str(self._folder / name), "listeners": {"local": {"port": 0}}, "storage": SMALL_FILES}
        return Source(values=usual | settings, environ={}, http="127.0.0.1:0")

    async def start(self, topics=(), sinks=(), **settings):
        # Without a sink to notify, the broker doesn't check its health periodically.
        phone = notify(self._folder, self._phone, "phone", topics=_ALARMS, pause="30s")
        self._own = self._source("data", topics=[*topics, *_TOPICS], sinks={"phone": phone, **dict(sinks)}, **settings)
        self.push_async_exit(self._running)
        await self._serve()

    async def _serve(self):
        with _charged_to(JOBS):
            reloader, self._http = await self._running.enter_async_context(_serving(self._own))
            await self._http.load()
        self.broker = reloader.broker

    async def crash(self):
        """Restart from the files as they are now."""
        data = self._folder / "data"
        copy = shutil.copytree(data, self._folder / "copy", ignore=shutil.ignore_patterns("*.sock", "LOCK"))
        await self._running.aclose()
        shutil.rmtree(data)
        copy.rename(data)
        await self._serve()

    # The targets of bridges and sinks. Each method returns an address.

    async def centre(self, **settings):
        reloader, _ = await self.enter_async_context(_serving(self._source("centre", **settings)))
        (listener,) = reloader.listeners
        return f"127.0.0.1:{listener.port}"

    async def web_server(self):
        async def accept(request):
            await request.read()
            return web.Response()

        runner = web.ServerRunner(web.Server(accept))
        await runner.setup()
        self.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return f"127.0.0.1:{runner.addresses[0][1]}"

    def dead_address(self):
        reserved = self.enter_context(socket.socket())
        reserved.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{reserved.getsockname()[1]}"

    # Clients.

    async def connect(self, names, *filters, expiry=_DAY_S, then=b"", **properties):
        """Connect clients that subscribe, and acknowledge nothing. `{}` in a filter is the client's name."""
        clients = []
        with _charged_to(JOBS):
            for name in names:
                sent = packets5.connect(name, keep_alive=0, session_expiry_interval=expiry, **properties)
                if filters:
                    sent += packets5.subscribe(1, *((one.format(name), 1) for one in filters))
                clients.append(FakeClient(self, name, clean=True, connect=sent + then, settle=False))
        await asyncio.sleep(0.1)
        return clients

    async def visit(self, names, *filters, **options):
        await self._leave(await self.connect(names, *filters, **options))

    async def _leave(self, clients):
        with _charged_to(JOBS):
            for one in clients:
                one.client.connection_lost()
        await asyncio.sleep(0.1)

    async def publish(self, messages):
        """Publish results of `message`."""
        messages = list(messages)
        (plant,) = await self.connect(["plant"], expiry=0)
        for start in range(0, len(messages), _PUBLISHED_AT_ONCE):
            with _charged_to(JOBS):
                plant.feed(b"".join(messages[start : start + _PUBLISHED_AT_ONCE]))
            await asyncio.sleep(0.01)
        await asyncio.sleep(1)
        assert sum(first == 0x40 for first, _ in plant.take()) == len(messages)
        await self._leave([plant])

    async def get(self, path, activity=None):
        """Return the answer to a request, and charge its turns to `activity`."""
        ours, theirs = socket.socketpair()
        with _charged_to(activity):
            await asyncio.get_running_loop().connect_accepted_socket(self._http._application.new_protocol, theirs)
        reader, writer = await asyncio.open_connection(sock=ours)
        writer.write(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
        head, _, body = (await reader.read()).decode().partition("\r\n\r\n")
        writer.close()
        await writer.wait_closed()
        assert head.startswith("HTTP/1.0 200"), (path, body)
        return json.loads(body) if "application/json" in head else body


def message(topic, payload="1", **options):
    return packets5.publish(topic, payload.encode(), qos=1, packet_id=1, **options)


def _serving(source):
    return serving(source.load(), source, on_failure=lambda error: pytest.fail(str(error)))


@contextmanager
def _charged_to(activity):
    """Charge the tasks and timers that the block starts to an activity."""
    token = ACTIVITY.set(activity)
    try:
        yield
    finally:
        ACTIVITY.reset(token)
