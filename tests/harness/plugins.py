"""Plugins for amqtt as a third party might write them. Some misbehave on purpose."""

import asyncio
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

from amqtt.contexts import Action
from amqtt.plugins.base import BaseAuthPlugin, BasePlugin, BaseTopicPlugin


class OnePassword(BaseAuthPlugin):
    """Accepts one password, and misbehaves for some user names."""

    async def authenticate(self, *, session):
        if session.username == "raises":
            raise ValueError(session.password)
        if session.username == "exits":
            raise SystemExit
        if session.username == "exits later":
            asyncio.get_running_loop().call_soon(sys.exit)
            return False
        if session.username == "hangs":
            await asyncio.sleep(3600)  # as if a database never answered
        if session.username == "blocks":
            time.sleep(2)  # noqa: ASYNC251  blocks the event loop on purpose
        if session.username == "shrugs":
            return None
        return session.password == self.config.word

    @dataclass
    class Config:
        word: str


class Logins(BaseAuthPlugin):
    """Accepts every login, and records the user name in a file."""

    async def authenticate(self, *, session):
        with Path(self.config.record_file).open("a") as record_file:  # noqa: ASYNC230  writes only a few bytes
            record_file.write(f"{session.username}\n")
        return True

    @dataclass
    class Config:
        record_file: str


class FailingEvents(OnePassword):
    """Answers logins, but never an event, and has no parameters for the fields of another event."""

    async def on_broker_client_connected(self, *, client_id, client_session):
        await asyncio.sleep(3600)

    async def on_broker_client_disconnected(self):
        pass


class Topics(BaseTopicPlugin):
    """Allows topics that begin with the user name or a configured prefix, and records every request in a file."""

    async def topic_filtering(self, *, session=None, topic=None, action=None):
        with Path(self.config.record_file).open("a") as record_file:  # noqa: ASYNC230  writes only a few bytes
            record_file.write(f"{session.client_id} {action} {topic}\n")
        if "hangs" in topic and action == Action.PUBLISH:
            await asyncio.sleep(3600)
        if "raises" in topic:
            raise ValueError(topic)
        if topic.endswith("/secret") and action == Action.RECEIVE:
            return False
        return topic.startswith(tuple(self.config.prefixes)) or topic.split("/")[0] == (session.username or "anybody")

    @dataclass
    class Config:
        record_file: str
        prefixes: list[str] = field(default_factory=list)


class Events(BasePlugin):
    """Records every event in a file."""

    def _write(self, line):
        with Path(self.config.record_file).open("a") as record_file:
            record_file.write(line + "\n")

    async def on_broker_pre_start(self):
        self._write("pre_start")

    async def on_broker_client_connected(self, *, client_id, client_session):
        self._write(f"connected {client_id} {client_session.username}")

    async def on_broker_client_disconnected(self, *, client_id, client_session):
        self._write(f"disconnected {client_id} {client_session.username}")

    async def on_broker_client_subscribed(self, *, client_id, topic, qos):
        self._write(f"subscribed {client_id} {topic} {qos}")

    async def on_broker_client_unsubscribed(self, *, client_id, topic):
        self._write(f"unsubscribed {client_id} {topic}")

    async def on_broker_message_received(self, *, client_id, message):
        self._write(f"message {client_id}")

    async def on_broker_pre_shutdown(self):
        self._write("pre_shutdown")

    async def close(self):
        self._write("close")

    @dataclass
    class Config:
        record_file: str


class NeedsBroker(BasePlugin):
    """Calls a method that only amqtt's own broker has."""

    async def on_broker_pre_start(self):
        await self.context.broadcast_message("a", b"x")


class Exits(BasePlugin):
    """Raises SystemExit in its constructor, in the start event (`when: start`) or in its options (`when: options`)."""

    @dataclass
    class Config:
        when: str = "constructor"

        def __post_init__(self):
            if self.when == "options":
                raise SystemExit(5)

    def __init__(self, context):
        super().__init__(context)
        if self.config.when == "constructor":
            raise SystemExit(5)

    async def on_broker_pre_start(self):
        raise SystemExit(5)


class PlainConfig(BasePlugin):
    class Config:
        word: str


class NoCoroutine(BaseAuthPlugin):
    def authenticate(self, *, session):
        return True
