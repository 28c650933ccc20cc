"""Account for each reading and command of a gateway: `python -m tests.bridge.ledger ROUNDS [SEED]`.

A gateway with `live_first` forwards to a central Highway, which has a PostgreSQL and a Parquet sink. Both brokers have a
log of each durability, and there is a topic for each pair of them. Commands go the other way. A round has each fault once,
in the order that the seed decides. The test suite leaves out the faults that take long.

In the end, each reading must be in the central log once and in the Parquet files once. It must be in PostgreSQL once,
or be a listed dead letter. After `highway bridge retry`, PostgreSQL must have these, too. Each command must be on the
gateway once and in the order of its topic, or be a dead letter until a retry.

With `--gateway PYTHON` or `--centre PYTHON`, that side is the release that is installed for another Python. Otherwise some
commands have QoS 0, which earlier releases may lose.
"""

import argparse
import contextlib
import json
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from itertools import product
from pathlib import Path

import duckdb

from highway.forwarding.positions import MIN_BACKLOG
from tests.bridge.conftest import QUICK, Forwarding, restore_in_place, save, wait_until_subscribed
from tests.harness import http
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.databases import Postgresql
from tests.harness.fault_proxy import FaultProxy
from tests.harness.fork_server import ForkServer
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all
from tests.harness.raw_client5 import RawClient5
from tests.harness.timing import PATIENCE_S

DURABILITIES = ("FAST", "BALANCED", "SAFE")
# plant/<durability on the gateway>/<durability at the centre>. The last one makes the gateway sync all before it.
TOPICS = [f"plant/{here}/{there}" for here, there in product(DURABILITIES, DURABILITIES)]
COMMAND_TOPICS = ["commands/press/set", "commands/door/set", "commands/lamp/set"]
COMMAND_FILTERS = ["commands/#", "commands/+/set"]  # the gateway has one of them at a time
GATEWAY_PACKET_BYTES = 128 * 1024
CLIENT_ID = "site7"
YEAR_S = 365 * 86_400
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
# Goes before a program, and lets its wall clock be ahead by some seconds.
SHIFTED = """
import functools, time
def shifted(read, by):
    return functools.partial(lambda: read() + by)  # unlike a function, it doesn't become a method of a class
time.time, time.time_ns = shifted(time.time, {0}), shifted(time.time_ns, {0} * 10**9)
"""
SERVE = "import runpy; runpy.run_module('highway', run_name='__main__')"


class Ledger:
    """One run. Each reading has a number, and `count` have been published. Commands have numbers of their own."""

    def __init__(self, directory, database, seed, *, gateway_python=None, centre_python=None):
        # With -I, a Python doesn't find the package of this checkout.
        self.gateway_python = [gateway_python, "-I"] if gateway_python else [sys.executable]
        self.centre_python = [centre_python, "-I"] if centre_python else [sys.executable]
        self.has_qos_0 = not gateway_python and not centre_python
        self.count = 0
        self.commands = []  # the topic of each
        self.too_large = []  # numbers of the commands that the gateway refuses
        self.random = random.Random(seed)
        self.directory = directory
        self.database = database
        self.valve = b""  # the newest retained value
        table = {"url": database.url, "password": {"file": str(database.password)}, "table": "ledger"}
        topics = [f"plant/{name}/+" for name in DURABILITIES]  # without the end markers of `read_log`, which have no n
        sink = {"topics": topics, "columns": {"n": {"type": "integer", "required": True}}, "backoff": "100ms"}
        self.central_settings = {
            "topics": [
                *({"topic": f"plant/+/{name}", "log": name.lower(), "durability": name} for name in DURABILITIES),
                {"topic": "commands/press/#", "log": "press", "durability": "SAFE"},
                {"topic": "commands/door/#", "log": "doors", "per_topic": True},
                {"topic": "commands/#", "log": "commands"},
            ],
            "sinks": {
                "up": {**sink, "postgresql": table},
                "files": {**sink, "parquet": {"directory": str(directory / "files")}},
            },
            "auth": {"anonymous": True, "acl": ALLOWED},
        }
        self.central = Forwarding(directory / "central", **self.central_settings)
        self.central.process.program = [*self.centre_python, "-c", HURRIED]

    def run(self, rounds, *, has_long_faults=False):
        """Return the number of readings that PostgreSQL has refused."""
        columns = f"time timestamptz, topic text, log text, log_offset bigint, n bigint CHECK (n % {REFUSED_EVERY} > 0)"
        self.database.query(f"CREATE TABLE ledger ({columns})")
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.central.process)
            self.proxy = stack.enter_context(FaultProxy(self.central.process.port))
            self.gateway = self.new_gateway()
            stack.enter_context(self.gateway.process)
            wait_until_subscribed(self.central.process)
            self.command_all()
            self.wait_for_commands(self.gateway)  # so it has a bookmark
            faults = [
                self.outage,
                self.wrong_rule,
                self.restore_gateway,
                self.restore_centre,
                self.gateway.process.restart,
                self.central.process.restart,
                self.database.restart,
                self.proxy.cut,
                self.dead_link,
                self.end_session,
                self.reload_gateway,
                self.refuse_command,
            ]
            if has_long_faults:
                faults += [self.reload_centre, self.copy_gateway, self.restore_database, self.distant_link]
                faults += [self.wrong_clock_of_gateway, self.wrong_clock_of_centre]
            for _ in range(rounds):
                for fault in self.random.sample(faults, len(faults)):
                    self.publish()
                    if has_long_faults:
                        print(fault.__qualname__, flush=True)  # noqa: T201  what a run by hand says
                    fault()
            self.publish()
            return self.check()

    def new_gateway(self):
        self.bridge = {
            "addresses": [f"127.0.0.1:{self.proxy.port}"],
            "topics": ["plant/# out 1", f"{COMMAND_FILTERS[0]} in 1"],
            "client_id": CLIENT_ID,
            "live_first": True,
            **QUICK,
        }
        logs = [{"topic": f"plant/{name}/#", "log": name.lower(), "durability": name} for name in DURABILITIES]
        self.gateway_settings = {
            "topics": [*logs, {"topic": "commands/#", "log": "commands"}],
            "limits": {"max_packet": f"{GATEWAY_PACKET_BYTES}B"},
            "bridges": {"up": self.bridge},
        }
        gateway = Forwarding(self.directory / "gateway", **self.gateway_settings)
        gateway.process.program = [*self.gateway_python, "-m", "highway"]
        return gateway

    def stored_commands(self, gateway):
        return [(record.topic, int(record.payload)) for record in read_log(gateway.process.port, "commands/#")]

    def wait_for_commands(self, gateway, timeout=PATIENCE_S):
        def has_all():
            return len(self.stored_commands(gateway)) >= len(self.commands) - len(self.too_large)

        with contextlib.suppress(AssertionError):  # the check below names what is missing
            wait_until(has_all, timeout=timeout, every=0.2)
        self.check_commands(gateway, without=self.too_large)

    def disconnect(self):
        self.proxy.refuse()
        self.gateway.wait_for(lambda status: status["state"] != "connected")

    def publish(self):
        """Publish some readings and commands on each topic."""
        for topic in TOPICS:
            self.publish_on(topic, self.random.randint(1, 30))
        self.command_all()

    def command_all(self):
        for topic in COMMAND_TOPICS:
            self.command(topic, self.random.randint(1, 5))

    def command(self, topic, count, size=0):
        numbers = range(len(self.commands), len(self.commands) + count)
        with self.central.process.client("commands") as office:
            for number in numbers:
                # The acknowledgement of the last one shows that all are stored.
                is_qos_0 = self.has_qos_0 and number % 2 and number != numbers[-1]
                office.publish(topic, (b"%d" % number).ljust(size), qos=0 if is_qos_0 else 1)
        self.commands += [topic] * count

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
        self.disconnect()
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
        self.gateway.wait_for(lambda status: 0 < status["waiting"] == status["lag_records"])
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
        self.gateway.wait_until_sent()
        restore_in_place(self.gateway.process, saved)

    def restore_centre(self):
        """Go back to a copy with readings that the sinks have written since."""
        self.gateway.wait_until_sent()
        saved = save(self.central.process)
        self.wait_for_sinks()
        self.command_all()  # later ones get their offsets
        self.wait_for_commands(self.gateway)
        restore_in_place(self.central.process, saved)

    def dead_link(self):
        """Send commands into a link that has died without a reset."""
        self.gateway.wait_until_connected()
        self.proxy.stall()
        self.command_all()
        self.proxy.cut()
        self.proxy.flow()

    def end_session(self):
        """End the session at the centre, in which commands wait."""
        self.disconnect()
        self.command_all()
        RawClient5.connected(self.central.process.port, CLIENT_ID).close()
        self.command_all()
        self.proxy.flow()

    def reload_gateway(self):
        """Change the filter while commands wait."""
        self.disconnect()
        self.command_all()
        other = next(one for one in COMMAND_FILTERS if f"{one} in 1" not in self.bridge["topics"])
        self.bridge["topics"] = ["plant/# out 1", f"{other} in 1"]
        self.gateway.process.write_config(self.gateway_settings)
        self.gateway.command("reload", group=())
        self.proxy.flow()

    def reload_centre(self):
        """Move a topic to another log while its commands wait."""
        self.disconnect()
        self.command_all()
        entry = self.central_settings["topics"][-1]
        entry["log"] = "moved" if entry["log"] == "commands" else "commands"
        self.set_rules()
        self.command_all()
        self.proxy.flow()

    def refuse_command(self):
        self.too_large.append(len(self.commands))
        self.command(self.random.choice(COMMAND_TOPICS), 1, size=GATEWAY_PACKET_BYTES)

    def copy_gateway(self):
        """Let a copy with the same client id send the backlog and take the commands, while the original is off."""
        self.disconnect()
        self.publish()
        self.gateway.process.stop()
        bridge = self.bridge | {"addresses": [f"127.0.0.1:{self.central.process.port}"]}
        copy = Forwarding(self.directory / "copy", **self.gateway_settings | {"bridges": {"up": bridge}})
        copy.process.program = self.gateway.process.program
        shutil.copytree(self.gateway.process.data, copy.process.data, ignore=shutil.ignore_patterns("*.sock"))
        with copy.process:
            self.command_all()
            self.wait_for_commands(copy)
            copy.wait_until_sent()
        shutil.rmtree(copy.process.directory)
        self.command_all()
        self.gateway.process.start()
        self.proxy.flow()

    def restore_database(self):
        """Go back to a backup of the rows and of the sink's positions."""
        tables = ("ledger", "highway_positions")

        def at_once(statement):
            statements = "".join(statement.format(table) for table in tables)
            self.database.query(f"DO $$ BEGIN {statements} END $$")

        self.wait_for_sinks()
        self.central.command("pause", "up")
        self.central.wait_for(lambda status: status["state"] == "paused")
        at_once("CREATE TABLE saved_{0} AS TABLE {0};")
        self.central.command("resume", "up")
        self.publish()
        self.gateway.wait_until_sent()
        self.wait_for_sinks()
        at_once("TRUNCATE {0}; INSERT INTO {0} TABLE saved_{0}; DROP TABLE saved_{0};")

    def distant_link(self):
        """Carry readings and a firmware over a link with 4 s of round trip and 5 kB/s. `ack_timeout` is 1 s."""
        self.gateway.wait_until_sent()
        self.proxy.slow_down(5000)
        self.proxy.delay(4)
        if self.random.random() < 0.5:
            self.proxy.cut()
        self.command(COMMAND_TOPICS[0], 1, size=100_000)
        self.publish()
        self.wait_for_commands(self.gateway, timeout=300)
        self.gateway.wait_until_sent(timeout=300)
        self.proxy.slow_down(None)
        self.proxy.delay(0)

    def wrong_clock_of_gateway(self):
        self.wrong_clock(self.gateway.process, self.gateway_python, SERVE)

    def wrong_clock_of_centre(self):
        self.wrong_clock(self.central.process, self.centre_python, HURRIED)

    def wrong_clock(self, process, python, script):
        """Start a broker, while readings and commands wait, with a clock that is a year ahead or behind, or in 1970."""
        self.disconnect()
        self.publish()
        shift_s = self.random.choice([YEAR_S, -YEAR_S, 60 - int(time.time())])
        process.stop()
        usual, process.program = process.program, [*python, "-c", SHIFTED.format(shift_s) + script]
        process.start()
        self.publish()
        self.proxy.flow()
        # What is stored while the clock is wrong may be harmed, so it must arrive before the clock is right again.
        self.wait_for_commands(self.gateway)
        self.gateway.wait_until_sent()
        process.stop()
        process.program = usual
        process.start()

    # The accounts.

    def check(self):
        status = self.gateway.wait_until_sent()
        assert status["lost"] == 0
        self.check_retry_of_commands()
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
        self.check_once("PostgreSQL, or a dead letter", [*self.rows(), *named])
        self.database.query("ALTER TABLE ledger DROP CONSTRAINT ledger_n_check")
        self.central.command("retry", "up")
        assert self.central.wait_until_sent()["set_aside"] == 0
        self.check_once("PostgreSQL after a retry", self.rows())
        with self.central.process.client("office") as office:
            office.subscribe(("plant/SAFE/valve/state", 0))
            assert office.message().payload == self.valve
        return len(named)

    def check_commands(self, gateway, without=(), late=()):
        """Check that a gateway has each command once, and all but the `late` ones in the order of their topic."""
        found = self.stored_commands(gateway)
        expected = [(topic, number) for number, topic in enumerate(self.commands) if number not in without]
        missing, repeated = Counter(expected) - Counter(found), Counter(found) - Counter(expected)
        assert (list(missing), list(repeated)) == ([], []), f"missing {list(missing)}, repeated {list(repeated)}"
        for topic in COMMAND_TOPICS:
            numbers = [number for other, number in found if other == topic and number not in late]
            assert numbers == sorted(numbers), f"{topic} is out of order"

    def check_retry_of_commands(self):
        self.wait_for_commands(self.gateway)
        status = self.gateway.wait_for(lambda status: status["set_aside"] == len(self.too_large))
        assert (status["lost"], status["expired"], status["sessions_lost"]) == (0, 0, 0)
        self.gateway.process.stop()
        self.gateway.process.write_config(self.gateway_settings | {"limits": {}})
        self.gateway.process.start()
        self.gateway.command("retry", "up")
        self.check_commands(self.gateway, late=self.too_large)
        assert self.gateway.status()["set_aside"] == 0

    def rows(self):
        return [number for (number,) in self.database.query("SELECT n FROM ledger")]

    def check_once(self, where, numbers):
        found, expected = Counter(numbers), Counter(range(self.count))
        missing, repeated = sorted(expected - found), sorted(found - expected)
        assert (missing[:20], repeated[:20]) == ([], []), f"{where}: {len(missing)} missing, {len(repeated)} repeated"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rounds", type=int)
    parser.add_argument("seed", type=int, nargs="?", default=random.SystemRandom().randrange(1 << 32))
    parser.add_argument("--gateway", metavar="PYTHON")
    parser.add_argument("--centre", metavar="PYTHON")
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)  # noqa: T201  what a run by hand says
    with (
        tempfile.TemporaryDirectory() as directory,
        Postgresql() as database,
        ForkServer() as BrokerProcess.fork_server,
    ):
        ledger = Ledger(
            Path(directory), database, options.seed, gateway_python=options.gateway, centre_python=options.centre
        )
        refused = ledger.run(options.rounds, has_long_faults=True)
    print(f"each of {ledger.count} readings once; {refused} dead letters were listed and retried")  # noqa: T201
    print(f"each of {len(ledger.commands)} commands once; {len(ledger.too_large)} dead letters were retried")  # noqa: T201


if __name__ == "__main__":
    main()
