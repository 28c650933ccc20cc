"""A third set of stored data, since 0.3.0: two brokers that fetch commands from each other, and one with wrong clocks.

As in `details.py`, `write` runs the broker of a release, and the `check_` functions have what every later version must
make of its data. A recorded release fixes the names and payloads here.
"""

import json
import time
from contextlib import contextmanager

from tests.dates.machine import Machine
from tests.harness.broker_process import PROGRAM, BrokerProcess, free_port, wait_until
from tests.harness.databases import Postgresql
from tests.releases.details import SMALL, BaseSite
from tests.releases.stored import KEPT, storage_of

STORED = ("partner", "clock", "tables.json")  # what `write` leaves beside `data`
LOGS = ("first", "second", "trimmed", "commands", "readings")
LARGE = b"x" * 5000
TABLES = {
    "highway_positions": "sink text, log text, next_offset bigint NOT NULL, PRIMARY KEY (sink, log)",
    "readings": "time timestamptz, topic text, log text, log_offset bigint, value double precision",
}
JUNE_MS, SEPTEMBER_MS, HOUR_MS = 1_748_736_000_000, 1_756_684_800_000, 3_600_000  # in 2025
WITH_CLOCK = """
import runpy, time
real = time.time_ns
shift = {} * 1_000_000 - real()
time.time_ns = lambda: real() + shift
runpy.run_module("highway", run_name="__main__")
"""


def broker_in(directory, name, program):
    """Return a broker whose data directory is `directory / name`."""
    home = directory / f"{name}-home"
    home.mkdir(exist_ok=True)
    broker = BrokerProcess(home)
    broker.data, broker.program = directory / name, program
    return broker


class Partner(BaseSite):
    """A broker that is both the gateway and the centre of the other one."""

    def __init__(self, directory, name, program=PROGRAM, nats=None):
        self.name, self.broker = name, broker_in(directory, name, program)
        self.other_name = "partner" if name == "data" else "data"
        self._storage = storage_of(nats) if nats else {**storage_of(None), "checkpoint_interval": "1s"}
        self.is_cluster = nats is not None
        self._segments = {} if nats else SMALL

    def configure(self, other=None, database=None, *, moved_to="first", silent_after="unlimited", max_packet="1MiB"):
        """Write the configuration, and apply it if the broker runs. A missing `other` or `database` is unreachable."""
        logs = {"moved/#": moved_to} | {f"{log}/#": log for log in LOGS if log != moved_to}
        if self.name == "data":  # the other one uses the built-in logs `_dollar` and `_alarms`
            logs |= {"$highway/alarms/#": "alarms", "#": "rest"}
        topics = [{"topic": "sensors/#", "log": "sensors", "silent_after": silent_after, **KEPT}]
        topics += [{"topic": topic, "log": log, **KEPT, **self._segments} for topic, log in logs.items()]
        bridge = {
            "addresses": [f"127.0.0.1:{other.broker.port if other else free_port()}"],
            "client_id": "gateway",
            "topics": [f"commands/{self.name} in 1"],
            **({"keepalive": "1s"} if self.broker.program != PROGRAM else {}),  # for a quick bookmark
        }
        url = database.url if database else f"postgresql://highway@127.0.0.1:{free_port()}/postgres"
        table = {
            "url": url,
            "table": "readings",
            **({"password": {"file": str(database.password)}} if database else {}),
        }
        sink = {"topics": ["readings/#"], "columns": {"value": {"type": "float"}}, "postgresql": table}
        backoff = {"backoff": "20ms..100ms"}
        self.broker.write_config(
            {
                "topics": topics,
                "unmatched": "reject",
                "storage": self._storage,
                "limits": {"session_expiry": "unlimited", "max_packet": max_packet},
                "bridges": {"up": bridge | backoff},
                "sinks": {"db": sink | backoff},
            }
        )
        if self.broker.process is not None:
            self.api("reload", "POST")

    def counters(self):
        shown = self.api("bridges/up")
        return {name: shown[name] for name in ("set_aside", "skipped", "lost", "sessions_lost") if shown[name]}

    @contextmanager
    def replay(self, topic_filter):
        with self.broker.client("replaying") as client:
            client.subscribe((f"$replay/earliest/{topic_filter}", 1))
            yield lambda count: [message.payload for message in client.messages(count)]
            assert client.waiting_messages() == []


def pair(directory, nats, program=PROGRAM):
    return Partner(directory, "data", program, nats), Partner(directory, "partner", program)


def leave_commands(gateway, centre):
    gateway.configure(centre, max_packet="4KiB")
    centre.configure()
    with centre.broker, gateway.broker:
        wait_until(lambda: [row for row in centre.api("sessions") if row["subscriptions"]])
        centre.publish(f"commands/{gateway.name}", b"taken", LARGE)
        wait_until(lambda: gateway.counters().get("set_aside"))
        time.sleep(3)  # no interface shows when the bridge has stored its next bookmark


def leave_bookmark(centre):
    """End the session of the bridge, so that only its bookmark leads to the next command."""
    centre.api("sessions/gateway", "DELETE")
    centre.publish(f"commands/{centre.other_name}", b"waiting")


def check_commands(gateway):
    with gateway.replay(f"commands/{gateway.name}") as payloads:
        assert payloads(2) == [b"taken", b"waiting"]
        assert gateway.counters() == {"set_aside": 1, "skipped": 1}
        gateway.api("bridges/up/retry", "POST")
        assert payloads(1) == [LARGE]


def leave_alarm(site):
    site.subscribe("guard", ("$highway/alarms/sensors/door", 1))
    with site.session("watcher", ("$highway/alarms/#", 1)) as client:
        site.publish("sensors/door", b"shut")
        client.message()
    site.api("sessions/watcher", "DELETE")


def check_alarm(site):
    """The entry has lost its `silent_after`. Only a broker that remembers the first alarm sends the second."""
    with site.session("guard") as client:
        silent, unwatched = (json.loads(message.payload) for message in client.messages(2))
    assert (silent["topic"], silent["state"], silent["silent_after_ms"]) == ("sensors/door", "silent", 1000)
    assert unwatched == silent | {"state": "unwatched", "time_ms": unwatched["time_ms"]}


def leave_dollar_topic(site):
    site.subscribe("shadow", ("$aws/things/press", 1))
    site.publish("$aws/things/press", b"missed")


def check_dollar_topic(site):
    site.publish("$aws/things/press", b"new")
    site.expect("shadow", b"missed", b"new")


def leave_moved_topic(site):
    """Move a topic twice. Its last log has deleted other messages, which are no loss for the offline session."""
    site.publish("moved/press", b"too early")
    site.configure(moved_to="second", silent_after="1s")
    # A cluster may report these deletions, because its nodes change their entries one after the other.
    site.subscribe("follower", ("moved/+", 1), *[] if site.is_cluster else [("$gap/#", 1)])
    site.publish("moved/press", b"1")
    site.flood("trimmed")
    site.trim("trimmed", before=8)
    site.configure(moved_to="trimmed", silent_after="1s")
    site.publish("moved/press", b"2")


def check_moved_topic(site):
    site.publish("moved/press", b"3")
    site.expect("follower", b"1", b"2", b"3")
    with site.replay("moved/press") as payloads:
        assert payloads(4) == [b"too early", b"1", b"2", b"3"]


def values_in(database):
    return [value for (value,) in database.query("SELECT value FROM readings ORDER BY value")]


def leave_sink(site, database, dump):
    """Save the tables after the first of two readings, so that the database is behind the position of the sink."""
    site.publish("readings/press", b"1")
    wait_until(lambda: database.query("SELECT to_regclass('readings')") != [(None,)] and values_in(database))
    rows = {table: database.query(f"SELECT json_agg({table}) FROM {table}")[0][0] for table in TABLES}
    dump.write_text(json.dumps(rows))
    site.publish("readings/press", b"2")
    wait_until(lambda: values_in(database) == [1, 2])


def check_sink(directory, nats, database):
    site = Partner(directory, "data", nats=nats)
    for table, rows in json.loads((directory / "tables.json").read_text()).items():
        database.query(f"CREATE TABLE {table} ({TABLES[table]})")
        database.query(f"INSERT INTO {table} SELECT * FROM json_populate_recordset(NULL::{table}, '{rows}')")
    site.configure(database=database, moved_to="trimmed")
    with site.broker:
        site.publish("readings/press", b"4")
        wait_until(lambda: 4 in values_in(database), every=0.1)  # each query starts a process of PostgreSQL
    assert values_in(database) == [1, 2, 3, 4]


@contextmanager
def run_at(time_ms, directory, program=PROGRAM):
    """Run the broker with the data directory `clock`. Its wall clock starts at `time_ms`."""
    site = BaseSite()
    if program == PROGRAM:  # this broker is forked, which saves a second
        site.broker = Machine(directory / "machine")
        site.broker.data = directory / "clock"
        site.broker.set(shift_ms=time_ms - time.time_ns() // 1_000_000, has_ntp=False)
    else:
        site.broker = broker_in(directory, "clock", [*program[:-2], "-c", WITH_CLOCK.format(time_ms)])
    site.broker.write_config({"topics": [{"topic": "#", "log": "all", **KEPT}], "storage": storage_of(None)})
    with site.broker:
        yield site


def leave_runs(directory, program):
    """Store a message with a clock that the broker believes, and one with a clock that it doubts."""
    for time_ms in JUNE_MS, SEPTEMBER_MS:
        with run_at(time_ms, directory, program) as site:
            site.publish("dated", b"reading")


def check_runs(directory):
    with run_at(SEPTEMBER_MS + HOUR_MS, directory) as site, site.session("reader", ("$end/#", 1)) as client:
        client.subscribe(("dated", 1), user_property=[("replay-from", "earliest"), ("with-offset", "1")])
        times = [int(dict(message.all("user_property"))["timestamp"]) for message in client.messages(2)]
        assert [time_ms - time_ms % HOUR_MS for time_ms in times] == [JUNE_MS, SEPTEMBER_MS]
        assert "The clock is doubted" in json.dumps(site.api("status"))


def write(directory, program, nats=None):
    one, other = sites = pair(directory, nats, program)
    leave_commands(one, other)
    leave_commands(other, one)
    with Postgresql() as database:
        one.configure(database=database)
        with one.broker:
            leave_sink(one, database, directory / "tables.json")
    for site in sites:
        site.configure(silent_after="1s")
        with site.broker:
            for leave in leave_bookmark, leave_alarm, leave_dollar_topic, leave_moved_topic:
                leave(site)
            site.publish("readings/press", b"3")
    if nats is None:
        leave_runs(directory, program)


def check(directory, nats, *, is_thorough):
    one, other = sites = pair(directory, nats)
    one.configure(other, moved_to="trimmed")
    other.configure(one, moved_to="trimmed")
    with one.broker, other.broker:
        one.api("reload", "POST")  # a cluster starts with the topic entries that it has stored
        for site in sites:
            for check_one in check_commands, check_alarm, check_dollar_topic, check_moved_topic:
                check_one(site)
    if not is_thorough:
        return
    # What this version has added to the earlier files opens too, and nothing comes twice.
    with one.broker, other.broker:
        for site in sites:
            assert site.counters() == {"skipped": 1}
            for name in "guard", "shadow", "follower":
                site.expect(name)
