"""Account for each reading from a gateway to PostgreSQL and Parquet: `python -m tests.bridge.ledger ROUNDS [SEED]`.

A gateway with `live_first` forwards to a central Highway, which has both sinks. Both brokers have a log of each
durability, and there is a topic for each pair of them. A round has each fault once, in the order that the seed decides.
In the end, each reading must be in the central log once and in the Parquet files once. It must be in PostgreSQL once,
or be set aside and named. After `highway bridge retry`, PostgreSQL must have these, too.
"""

import contextlib
import json
import random
import sys
import tempfile
from collections import Counter
from itertools import product
from pathlib import Path

import duckdb

from highway.forwarding.positions import MIN_BACKLOG
from tests.bridge.conftest import QUICK, Forwarding, restore_in_place, save
from tests.harness import http
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.databases import Postgresql
from tests.harness.fault_proxy import FaultProxy
from tests.harness.fork_server import ForkServer
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all

DURABILITIES = ("FAST", "BALANCED", "SAFE")
# plant/<durability on the gateway>/<durability at the centre>. The last one makes the gateway sync all before it.
TOPICS = [f"plant/{here}/{there}" for here, there in product(DURABILITIES, DURABILITIES)]
REFUSED_EVERY = 211  # PostgreSQL refuses the readings whose number is a multiple of this
ALLOWED = [
    {"allow": ["publish", "subscribe", "replay"], "topic": "#"},
    {"allow": "subscribe", "topic": "$gap/#"},
    {"allow": "publish", "topic": "$SYS/#"},
]
# A broker for whose Parquet sink an hour lasts a second.
HURRIED = """
import runpy
from highway.sinks import parquet
parquet._PERIODS["hour"] = 1000, parquet._PERIODS["hour"][1]
parquet._GRACE_MS = 0
runpy.run_module("highway", run_name="__main__")
"""


class Ledger:
    """One run. Each reading has a number, and `count` have been published."""

    def __init__(self, directory, database, seed):
        self.count = 0
        self.random = random.Random(seed)
        self.directory = directory
        self.database = database
        self.valve = b""  # the newest retained value
        table = {"url": database.url, "password": {"file": str(database.password)}, "table": "ledger"}
        topics = [f"plant/{name}/+" for name in DURABILITIES]  # without the end markers of `read_log`, which have no n
        sink = {"topics": topics, "columns": {"n": {"type": "integer", "required": True}}, "backoff": "100ms"}
        self.central_settings = {
            "topics": [{"topic": f"plant/+/{name}", "log": name.lower(), "durability": name} for name in DURABILITIES],
            "sinks": {
                "up": {**sink, "postgresql": table},
                "files": {**sink, "parquet": {"directory": str(directory / "files")}},
            },
            "auth": {"anonymous": True, "acl": ALLOWED},
        }
        self.central = Forwarding(directory / "central", **self.central_settings)
        self.central.process.program = [sys.executable, "-c", HURRIED]

    def run(self, rounds):
        """Return the number of readings that PostgreSQL has refused."""
        columns = f"time timestamptz, topic text, log text, log_offset bigint, n bigint CHECK (n % {REFUSED_EVERY} > 0)"
        self.database.query(f"CREATE TABLE ledger ({columns})")
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.central.process)
            self.proxy = stack.enter_context(FaultProxy(self.central.process.port))
            bridge = {"addresses": [f"127.0.0.1:{self.proxy.port}"], "topics": ["plant/# out 1"], "live_first": True}
            logs = [{"topic": f"plant/{name}/#", "log": name.lower(), "durability": name} for name in DURABILITIES]
            self.gateway = Forwarding(self.directory / "gateway", topics=logs, bridges={"up": bridge | QUICK})
            stack.enter_context(self.gateway.process)
            faults = [
                self.outage,
                self.wrong_rule,
                self.restore_gateway,
                self.restore_centre,
                self.gateway.process.restart,
                self.central.process.restart,
                self.database.restart,
                self.proxy.cut,
            ]
            for _ in range(rounds):
                for fault in self.random.sample(faults, len(faults)):
                    self.publish()
                    fault()
            self.publish()
            return self.check()

    def publish(self):
        """Publish some readings on each topic."""
        for topic in TOPICS:
            self.publish_on(topic, self.random.randint(1, 30))

    def publish_on(self, topic, count):
        payloads = [b'{"n": %d}' % number for number in range(self.count, self.count + count)]
        publish_all(self.gateway.process.port, topic, payloads)
        self.count += count

    def set_valve(self):
        self.valve = b"after %d" % self.count
        with self.gateway.process.client("valve") as device:
            device.publish("plant/SAFE/valve/state", self.valve, retain=True)

    def set_rules(self, *denied):
        rules = [*({"deny": "publish", "topic": topic} for topic in denied), *ALLOWED]
        self.central.process.write_config({**self.central_settings, "auth": {"anonymous": True, "acl": rules}})
        self.central.command("reload", group=())

    def wait_for_sinks(self):
        def are_done():
            sinks = http.request(self.central.process.data / "admin.sock", "/api/v1/bridges").json()
            return all(sink["state"] == "connected" and not sink["lag_records"] for sink in sinks)

        wait_until(lambda: are_done() and not list((self.directory / "files").glob(".*")), timeout=90, every=0.1)

    # Faults.

    def outage(self):
        """Build up a backlog, which a newer retained value overtakes."""
        self.proxy.refuse()
        self.gateway.wait_for(lambda status: status["state"] != "connected")
        self.publish_on(TOPICS[-1], MIN_BACKLOG + 1)
        self.set_valve()
        self.proxy.slow_down(10_000)
        self.proxy.flow()
        self.gateway.wait_until_connected()
        self.publish_on(TOPICS[-1], 1)
        self.set_valve()
        self.proxy.slow_down(None)

    def wrong_rule(self):
        """Deny some topics. The others go on, far beyond the last 2048 sequences."""
        self.set_rules(TOPICS[-2], *self.random.sample(TOPICS[:-2], 2))
        self.publish()
        for _ in range(12):
            self.publish_on(TOPICS[-2], 2)
            self.publish_on(TOPICS[-1], 2)
        self.publish_on(TOPICS[-1], MIN_BACKLOG + 1)
        self.gateway.wait_for(lambda status: 0 < status["waiting"] == status["lag_records"], timeout=60)
        if self.random.random() < 0.5:
            self.gateway.process.restart()
        self.set_rules()

    def restore_gateway(self):
        """Go back to a copy with unsent readings. All later ones have left the gateway, and their offsets repeat."""
        self.proxy.refuse()
        self.publish()
        saved = save(self.gateway.process)
        self.proxy.flow()
        self.publish()
        self.gateway.wait_until_sent(timeout=60)
        restore_in_place(self.gateway.process, saved)

    def restore_centre(self):
        """Go back to a copy with readings that the sinks have written since."""
        self.gateway.wait_until_sent(timeout=60)
        saved = save(self.central.process)
        self.wait_for_sinks()
        restore_in_place(self.central.process, saved)

    # The accounts.

    def check(self):
        status = self.gateway.wait_until_sent(timeout=60)
        assert (status["set_aside"], status["lost"]) == (0, 0)
        self.wait_for_sinks()
        stored = {
            (name.lower(), record.offset): json.loads(record.payload)["n"]
            for name in DURABILITIES
            for record in read_log(self.central.process.port, f"plant/+/{name}")
        }
        self.check_once("the central logs", stored.values())
        files = duckdb.sql(f"SELECT n FROM '{self.directory}/files/*.parquet'").fetchall()
        self.check_once("the Parquet files", [number for (number,) in files])
        runs = self.central.status()["set_aside_offsets"]
        named = [stored[run["log"], offset] for run in runs for offset in range(run["from"], run["to"] + 1)]
        assert sorted(named) == list(range(0, self.count, REFUSED_EVERY))
        self.check_once("PostgreSQL, or set aside", [*self.rows(), *named])
        self.database.query("ALTER TABLE ledger DROP CONSTRAINT ledger_n_check")
        self.central.command("retry", "up")
        assert self.central.wait_until_sent()["set_aside"] == 0
        self.check_once("PostgreSQL after a retry", self.rows())
        with self.central.process.client("office") as office:
            office.subscribe(("plant/SAFE/valve/state", 0))
            assert office.message().payload == self.valve
        return len(named)

    def rows(self):
        return [number for (number,) in self.database.query("SELECT n FROM ledger")]

    def check_once(self, where, numbers):
        found, expected = Counter(numbers), Counter(range(self.count))
        missing, repeated = sorted(expected - found), sorted(found - expected)
        assert (missing[:20], repeated[:20]) == ([], []), f"{where}: {len(missing)} missing, {len(repeated)} repeated"


def main():
    rounds = int(sys.argv[1])
    seed = int(sys.argv[2]) if len(sys.argv) > 2 else random.SystemRandom().randrange(1 << 32)
    print(f"seed {seed}", flush=True)  # noqa: T201  what a run by hand says
    with (
        tempfile.TemporaryDirectory() as directory,
        Postgresql() as database,
        ForkServer() as BrokerProcess.fork_server,
    ):
        ledger = Ledger(Path(directory), database, seed)
        refused = ledger.run(rounds)
    print(f"each of {ledger.count} readings once; {refused} were set aside, named and retried")  # noqa: T201


if __name__ == "__main__":
    main()
