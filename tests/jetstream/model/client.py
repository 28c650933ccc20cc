"""The stand-in for the client of nats-py. `Connection`, `Link` and all above them stay real."""

import asyncio
from types import SimpleNamespace

from nats.errors import ConnectionClosedError, NoRespondersError


class Client:
    max_payload, server_id, discovered_servers = 4 << 20, "server", ()
    connected_server_version = SimpleNamespace(major=2, minor=15, patch=1)

    def __init__(self, world):
        self._world = world
        self.greeting = {"server_name": "server", "auth_required": True, "tls_required": True, "tls_verify": True}
        self.is_connected = False
        self.takers = {}  # by subject, which may end in a wildcard

    async def connect(self, _address, closed_cb, **_):
        self.loop, self._closed = asyncio.get_running_loop(), closed_cb
        self.is_connected, self.name = True, f"client {next(self._world.numbers)}"
        self._world.clients.append(self)

    def lose(self):
        """End the connection. What the client has sent may still arrive."""
        if self.is_connected:
            self.is_connected = False
            self._world.clients.remove(self)

    async def close(self):
        if self.is_connected:
            self.lose()
            await self._closed()

    async def flush(self, _):
        """The server always answers a ping."""

    def new_inbox(self):
        return f"_INBOX.{next(self._world.numbers)}"

    async def subscribe(self, subject, cb):
        async def unsubscribe():
            del self.takers[subject]

        self.takers[subject] = lambda message: self.loop.create_task(cb(message))
        return SimpleNamespace(unsubscribe=unsubscribe)

    async def publish(self, subject, data=b"", reply="", headers=None):
        if not self.is_connected:
            raise ConnectionClosedError
        self._world.carry(self.name, self._world.arrive, self.name, subject, data, headers, reply)

    async def request(self, subject, data=b"", headers=None, **_):
        """This has no timeout, because that of `Connection.request` is shorter."""
        inbox, answered = self.new_inbox(), self.loop.create_future()
        self.takers[inbox] = lambda message: answered.done() or answered.set_result(message)
        try:
            await self.publish(subject, data, inbox, headers)
            answer = await answered
        finally:
            del self.takers[inbox]
        if (answer.headers or {}).get("Status") == "503":
            raise NoRespondersError
        return answer

    def receive(self, pattern, message):
        if self.is_connected and pattern in self.takers:
            self.takers[pattern](message)
