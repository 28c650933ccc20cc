"""A broker that gets the same readings in every way, and what its users then see of them.

    sensor ---------------------> +--------+ --> two HTTP sinks, of which one is paused
    sensor --> mosquitto -------> | broker |
    sensor --> Highway gateway -> +--------+ --> a centre, behind a link that is down

Each time is given as its error: how many hours it lies after the true time at which its reading was sent.
"""

import json
import shutil
import time
from collections import defaultdict
from datetime import datetime

from tests.dates.machine import Machine
from tests.harness.broker_process import wait_until
from tests.harness.commands import output_of
from tests.harness.fault_proxy import FaultProxy
from tests.harness.http import ask, request
from tests.harness.mosquitto import mosquitto_listener
from tests.harness.raw_client import RawClient
from tests.sinks.servers import WebServer

HOUR_MS = 3_600_000
# The first broker of each way, and whether the reading is in a message that a sink unpacks.
WAYS = {
    "published": ("broker", False),
    "posted": ("http", False),
    "unpacked": ("broker", True),
    "fetched": ("mosquitto", False),
    "fetched-and-unpacked": ("mosquitto", True),
    "forwarded": ("gateway", False),
    "forwarded-and-unpacked": ("gateway", True),
}
_DOOR = {"type": "text", "alarm": {"equals": "open"}}
# A logger has a right clock of its own.
SENSORS = {"door": {"only_changes": True}, "meter": {}, "logger": {"time_field": "at"}}
_QUICK = {"backoff": "100ms..300ms", "notifications": "off", "max_hops": 3}


def _entries(suffix=""):
    fields = {"n": {"type": "integer"}, "door": _DOOR}
    entries = [
        {"topic": f"site/{sensor}/+", "log": sensor + suffix, "fields": fields, **keys}
        for sensor, keys in SENSORS.items()
    ]
    return [*entries, {"topic": "radio/#", "log": "radio" + suffix}]


def _bridge(port, client_id, *topics):
    return {"addresses": [f"127.0.0.1:{port}"], "client_id": client_id, "topics": list(topics), **_QUICK}


class Site:
    """All machines begin with a right clock and NTP. They run until the `ExitStack` ends."""

    def __init__(self, directory, stack):
        self.sent_ms = []  # the true time of each reading, by its number
        self._stored = []  # the numbers of the readings that the broker should have
        self._logs = set()  # the present and former logs of the sensors
        self._true_shift_ms = 0
        self._directory = directory
        self._servers = {name: stack.enter_context(WebServer()) for name in ("live", "paused")}
        self._mosquitto_port = stack.enter_context(mosquitto_listener(directory))
        self.centre = stack.enter_context(Machine(directory / "centre", topics=_entries()))
        self.uplink = stack.enter_context(FaultProxy(self.centre.port))
        self.uplink.refuse()
        self.broker = Machine(directory / "broker")
        self._configure()
        stack.enter_context(self.broker)
        self._command("sink", "pause", "paused")
        bridge = _bridge(self.broker.port, "gateway", "site/# out 1", "radio/# out 1")
        self.gateway = stack.enter_context(Machine(directory / "gateway", bridges={"up": bridge}))
        with RawClient.connected(self._mosquitto_port, "probe") as probe:
            wait_until(lambda: probe.publish("radio/probe", b"") or ask(self.broker, "bridges/fetch")["received"])

    def _configure(self, suffix=""):
        sinks = {
            name: {"topics": ["site/#"], "columns": {"n": {"type": "integer"}}, "http": {"url": server.url}}
            for name, server in self._servers.items()
        }
        sinks["split"] = {"topics": ["radio/packed"], "unpack": {"to": "site/{sensor}/{way}"}}
        bridges = {
            "fetch": _bridge(self._mosquitto_port, "fetch", "site/# in 1", "radio/# in 1"),
            "up": _bridge(self.uplink.port, "broker", "site/# out 1"),
        }
        self._logs |= {sensor + suffix for sensor in SENSORS}
        self.broker.write_config({"topics": _entries(suffix), "sinks": sinks, "bridges": bridges})

    def _command(self, *words):
        return output_of(*words, "--data-dir", self.broker.data)

    # Readings.

    def send(self, meanwhile=lambda: None):
        """Let each sensor send a reading that opens or closes its door, and wait until the broker has dealt with it.

        Sensors that talk to the broker itself send after `meanwhile`, and the others before.
        """
        number = len(self.sent_ms)
        self.sent_ms.append(time.time_ns() // 1_000_000 + self._true_shift_ms)
        self._stored.append(number)
        door = "open" if len(self._stored) % 2 else "closed"
        reading = {"n": number, "door": door, "at": self.sent_ms[number]}
        self._send_to(("mosquitto", "gateway"), reading)
        meanwhile()
        self._send_to(("broker", "http"), reading)
        topics = {f"site/{sensor}/{way}" for sensor in SENSORS for way in WAYS}
        self._wait_for(lambda: {topic for topic, n, _ in self._rows("live") if n == number}, topics, "have rows")
        self._wait_for(self._open_alarms, topics if door == "open" else set(), f"have an alarm after reading {number}")

    def _send_to(self, firsts, reading):
        ports = {"broker": self.broker.port, "mosquitto": self._mosquitto_port, "gateway": self.gateway.port}
        for way, (first, is_packed) in WAYS.items():
            for sensor in SENSORS if first in firsts else ():
                topic = "radio/packed" if is_packed else f"site/{sensor}/{way}"
                payload = json.dumps({"sensor": sensor, "way": way, **reading}).encode()
                if first == "http":
                    path = f"/api/v1/publish?topic={topic}"
                    assert request(self.broker.data / "admin.sock", path, method="POST", body=payload).status < 300
                    continue
                with RawClient.connected(ports[first], f"{sensor}-{way}") as client:
                    client.publish(topic, payload)

    def _open_alarms(self):
        return {alarm["topic"] for alarm in ask(self.broker, "alarms?topic=site/%23")["alarms"]}

    @staticmethod
    def _wait_for(read, expected, what):
        try:
            wait_until(lambda: read() == expected, every=0.05)
        except AssertionError:
            raise AssertionError(f"these differ in whether they {what}: {sorted(read() ^ expected)}") from None

    # Events.

    def _let_pass(self, hours):
        """Let true time pass while the broker's machine is off."""
        self.broker.set(boots=self.broker.boots + 1)
        self._true_shift_ms += hours * HOUR_MS
        for machine in self.broker, self.gateway, self.centre:
            machine.set(shift_ms=machine.shift_ms + hours * HOUR_MS)

    def set_clock(self, error_h, *, by_ntp=False):
        self.broker.set(shift_ms=self._true_shift_ms + round(error_h * HOUR_MS), has_ntp=by_ntp)

    def boot(self, error_h, *, off_h=0):
        """Cut the broker's power, and start it with a wrong clock and without NTP."""
        self.broker.kill()
        self._let_pass(off_h)
        self.set_clock(error_h)
        self.broker.start()

    def connect_centre(self):
        self.uplink.flow()
        wait_until(lambda: ask(self.broker, "bridges/up")["state"] == "connected", every=0.05)

    def send_during_outage(self, hours):
        self.broker.kill()

        def start_later():
            self._let_pass(hours)
            self.broker.start()

        self.send(start_later)

    def restart(self):
        assert self.broker.stop() == 0
        self.broker.start()

    def move_topics(self):
        self._configure("-moved")
        self._command("reload")

    def lose_two_readings_by_restore(self):
        backup = self._directory / "backup"
        self._command("backup", "create", backup)
        self.send()
        self.send()
        del self._stored[-2:]
        self.broker.kill()
        shutil.rmtree(self.broker.data)
        output_of("backup", "restore", backup, self.broker.data)
        self.broker.start()

    # What users see.

    def observe(self):
        """Return lists of (reading or state, error), by what was looked at, sensor and way."""
        self._command("sink", "resume", "paused")
        self.connect_centre()
        count = len(self._stored) * len(SENSORS) * len(WAYS)
        wait_until(lambda: len(self._rows("paused")) == len(self._points(self.centre)) == count, every=0.05)
        seen = {
            "history": self._points(self.broker),
            "centre": self._points(self.centre),
            "export": self._exported(),
            "live rows": self._rows("live"),
            "paused rows": self._rows("paused"),
            "last value": self._last_values(),
            "last heard": self._last_heard(),
            "alarms": self._alarms(),
        }
        errors = defaultdict(list)
        for aspect, found in seen.items():
            for topic, number, time_ms in sorted(found):
                errors[aspect, *topic.split("/")[1:]].append(
                    (number, round((time_ms - self.sent_ms[number]) / HOUR_MS))
                )
        return errors

    def _rows(self, name):
        """Return the first row of each reading. A sink may repeat rows after a kill."""
        rows = [row for one in list(self._servers[name].taken) for row in json.loads(one.body)]
        times = {(row["topic"], row["n"]): datetime.fromisoformat(row["time"]).timestamp() for row in reversed(rows)}
        return [(*key, time_s * 1000) for key, time_s in times.items()]

    @staticmethod
    def _points(machine):
        points = ask(machine, "history?topic=site/%23&field=n&points=all&from=earliest&until=2100-01-01")
        return [(point["topic"], int(point["value"]), point["time"]) for point in points]

    def _exported(self):
        printed = b"".join(self._command("export", "jsonl", log) for log in sorted(self._logs))
        return [
            (row["topic"], json.loads(row["payload"])["n"], row["time_ms"])
            for row in map(json.loads, printed.splitlines())
        ]

    def _last_values(self):
        topics = [f"site/{sensor}/{way}" for sensor in SENSORS for way in WAYS]
        values = ((topic, one) for topic in topics for one in ask(self.broker, f"values?topic={topic}")["values"])
        return [(topic, one["value"], one["time"]) for topic, one in values if one["field"] == "n"]

    def _last_heard(self):
        rows = ask(self.broker, "devices?search=site/")["devices"]
        return [(row["topic"], self._stored[-1], row["last_ms"]) for row in rows if row["last_ms"]]

    def _alarms(self):
        """Return the start of each alarm, with the number of the reading that has opened the door."""
        with self.broker.client("pager") as pager:
            pager.subscribe(("$replay/earliest/$highway/alarms/site/#", 0))
            messages = [
                json.loads(pager.message().payload) for _ in range(len(self._stored) * len(SENSORS) * len(WAYS))
            ]
        numbers = defaultdict(lambda: iter(self._stored))
        found = [(one, next(numbers[one["topic"]])) for one in messages]
        return [(one["topic"], number, one["since_ms"]) for one, number in found if one["state"] != "ok"]
