"""Plugins that ask a backend, whose speed and answers a test controls."""

import asyncio
from dataclasses import dataclass
from typing import Any

from amqtt.plugins.base import BaseAuthPlugin, BaseTopicPlugin

HANGS_S = 1e6


class Backend:
    """A database. A `blocking` one stops the plugin thread, a `pooled` one has one connection, a `remote` one many."""

    def __init__(self, seconds, style="remote"):
        self.seconds = seconds
        self.answer = True  # or the class of an exception
        self.calls = []  # the client id of each
        self.running = 0
        self.most_running = 0
        self._style = style
        self._pool = asyncio.Semaphore(1 if style == "pooled" else 1_000_000)

    async def ask(self, client_id):
        answer = self.answer
        self.calls.append(client_id)
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        try:
            await self._wait()
        finally:
            self.running -= 1
        if isinstance(answer, type):
            raise answer
        return answer

    async def _wait(self):
        if self._style == "blocking":
            asyncio.get_running_loop().block(self.seconds)
        else:
            async with self._pool:
                await asyncio.sleep(self.seconds)


@dataclass
class _Options:
    backend: Any


class Logins(BaseAuthPlugin):
    Config = _Options

    async def authenticate(self, *, session):
        return await self.config.backend.ask(session.client_id) and session.password == "right"


class Topics(BaseTopicPlugin):
    """Allows the client `office` everything at once."""

    Config = _Options

    async def topic_filtering(self, *, session=None, topic=None, action=None):
        return session.client_id == "office" or await self.config.backend.ask(session.client_id)
