"""A broker of only the core packages. `serving` in `highway/server/lifecycle.py` adds the features to these steps.

    python -m tests.core_broker serve -c highway.yaml

It stores messages, keeps sessions and serves replays. It has no reload, HTTP port, alarms, history, bridges, sinks or
cluster. It also lacks the checks that protect stored messages from a changed configuration, so never use it for real
data. It is no example, because most of these classes are internal.
"""

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

from highway.broker import Broker
from highway.clock import SystemClock
from highway.config import Settings, Source
from highway.metrics import Histogram
from highway.server.access.authenticator import load_authenticator
from highway.server.network.connection import Connections
from highway.server.network.listeners import Listeners
from highway.storage import Storage


async def serve(settings: Settings) -> None:
    """Serve clients until the process is killed."""
    loop, clock = asyncio.get_running_loop(), SystemClock()

    # The logs and the stored sessions. After a crash, this recovers them from the journal.
    storage = Storage.open(settings.data_dir, settings.logs, scheduler=loop, clock=clock, settings=settings.storage)

    # MQTT without sockets: logins, sessions, routing and delivery.
    authenticator = load_authenticator(settings.auth, loop, storage.tasks, Histogram())
    broker_settings = replace(settings.broker, checks_names=authenticator.checks_names)
    broker = Broker(broker_settings, storage, loop, clock, authenticator)

    # The sockets, which pass bytes to the broker and back.
    listeners = Listeners(Connections(broker, loop), announce)
    accept_clients = await listeners.open(settings.file.listeners, anonymous=settings.auth.anonymous)
    accept_clients()

    announce("ready")
    await asyncio.Event().wait()


def announce(line: str) -> None:
    sys.stderr.write(f"highway: {line}\n")


if __name__ == "__main__":
    asyncio.run(serve(Source(Path(sys.argv[-1])).load()))
