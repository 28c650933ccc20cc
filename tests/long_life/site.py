"""A central broker and a gateway in the current directory, and the operator's ways to ask and command them."""

# ruff: noqa: ASYNC240  the clocks stand still while a check blocks the event loop

import asyncio
import logging
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

from highway.broker.operations import broker_uptime
from highway.config import Source
from highway.foundations import kernel_clock
from highway.history import histories
from highway.server import garbage_collector, lifecycle
from highway.storage.checkpoint import checkpointer
from tests.harness.certificates import Authority
from tests.harness.commands import highway
from tests.harness.http import request
from tests.long_life.peers import Link, Mailbox

HOUR_S, DAY_S = 3600, 86_400
CERTIFICATE_DAYS = 90

# Daily scrubs would take a large part of the run.
CENTRE = """
data_dir: centre
listeners:
  plain: {port: 0}
  secure: {port: 0, tls: {certfile: tls/server.pem, keyfile: tls/server.key}}
topics:
  - topic: meter/+
    log: meter
    time_field: time
    history: 10y
    silent_after: 30h
    fields: {kwh: {}, temp: {alarm: {above: 30}}}
  - {topic: sleeper/+, log: sleeper, time_field: time, history: 60d}
  - {topic: "commands/#", log: commands, durability: SAFE, retention: 30d}
  - {topic: "jobs/#", log: jobs, durability: SAFE}
  - {topic: "state/#", log: state, cleanup: compact}
  - {topic: "site7/commands/#", log: site7-commands, retention: 30d}
  - {topic: "site7/#", log: site7, retention: 30d, time_field: time, history: 10y}
  - {topic: "$highway/connections/#", log: connections}
groups:
  workers: {topic: "jobs/#"}
sinks:
  mail: {topics: ["$highway/alarms/#"], timeout: 10m, notify: {urls: {file: notify.urls}, remind: 7d}}
  archive: {topics: ["meter/#"], parquet: {directory: archive, period: day}}
storage: {scrub_interval: 10d}
"""
GATEWAY = """
data_dir: gateway
listeners:
  plain: {port: 0}
bridges:
  central:
    addresses: ["127.0.0.1:PORT"]
    tls: {cafile: tls/ca.pem}
    client_id: site7
    keepalive: 12h
    topics:
      - {from: "plant/#", to: "site7/%t"}
      - {from: "$highway/alarms/$SYS/health", to: "site7/%t"}
      - 'commands/# in 1 "" site7/'
topics:
  - {topic: "plant/#", log: plant, sync_interval: 10s, retention: 30d, segment_bytes: 8MiB}
storage:
  max_bytes: 2GiB
  reserve_bytes: 16MiB
  journal_file_bytes: 8MiB
  checkpoint_interval: 1m
  checkpoint_bytes: 8MiB
  scrub_interval: 10d
"""


def _allow_for_jumps():
    """Change what measures the time between polls, or asks the real machine."""
    changes = [
        (broker_uptime, "BREAK_S", DAY_S),  # a jump is no outage
        (histories, "_PATIENCE_S", DAY_S),  # nor is the history's writer stuck
        (checkpointer, "_WORTHWHILE_BYTES", 0),  # a quiet log would need 180 polls to reach its segment
        (kernel_clock, "synchronised_ms", lambda: int(time.time()) * 1000),
        (garbage_collector, "process_time", lambda: 0.0),  # a real site of this size is always quiet
    ]
    for module, name, value in changes:
        assert hasattr(module, name), name
        setattr(module, name, value)


class _Errors(logging.Handler):
    def __init__(self):
        super().__init__(logging.ERROR)
        self.lines = []

    def emit(self, record):
        self.lines.append(self.format(record))


class Site:
    """Both brokers, with the link between them and the operator's mailbox. They log to the file `log`."""

    def __init__(self):
        self.mailbox = Mailbox()
        self.errors = _Errors()
        self.storages = {}  # by the name of the broker
        self._loop = asyncio.get_running_loop()
        self._authority = Authority(Path("tls"))

    async def start(self, stack):
        """Start everything, until the `AsyncExitStack` ends."""
        _allow_for_jumps()
        handlers = [logging.FileHandler("log"), self.errors]
        logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", handlers=handlers)
        logging.getLogger("highway").setLevel(logging.INFO)
        mail_server = await stack.enter_async_context(await self.mailbox.listen())
        mail_port = mail_server.sockets[0].getsockname()[1]
        Path("notify.urls").write_text(f"mailto://127.0.0.1:{mail_port}?from=a@plant.example&to=b@plant.example\n")
        self.renew_certificate()
        centre = await self._serve(stack, "centre", CENTRE)
        self.port, tls_port = (listener.port for listener in centre.listeners)
        self.link = Link(tls_port)
        stack.callback(self.link.close)
        gateway = await self._serve(stack, "gateway", GATEWAY.replace("PORT", str(self.link.port)))
        (self.gateway_port,) = (listener.port for listener in gateway.listeners)
        garbage_collector.Collector(self._loop, centre.broker.core.tasks, lambda: 100).start()

    async def _serve(self, stack, name, configuration):
        source = Source(Path(f"{name}.yaml").absolute())
        source.path.write_text(configuration)
        reloader, _ = await stack.enter_async_context(lifecycle.serving(source.load(), source, sys.exit))
        self.storages[name] = reloader.broker.core.storage
        return reloader

    def renew_certificate(self):
        """Write the central broker's certificate. It is also valid at the real time, which OpenSSL checks."""
        end_s = time.time() + CERTIFICATE_DAYS * DAY_S + 60  # the first one is written a minute before the first day
        self._authority.server(not_after=datetime.fromtimestamp(end_s, UTC))

    async def get(self, path, broker="centre"):
        answer = await self._loop.outside(request, Path(broker, "admin.sock"), path)
        assert answer.status == 200, f"{path}: {answer.body}"
        return answer

    async def ask(self, path, broker="centre"):
        return (await self.get(f"/api/v1/{path}", broker)).json()

    async def command(self, line):
        ran = await self._loop.outside(highway, *line.split(), "--data-dir", "centre")
        assert ran.code == 0, f"highway {line}: {ran.err}"
        assert "warning" not in ran.err + ran.out.decode(), f"highway {line}: {ran}"
