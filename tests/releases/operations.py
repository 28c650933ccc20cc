"""A fourth set of stored data, since 0.4.0: stored users, alarms on values, and sinks that notify or post.

As in `details.py`, `write` runs the broker of a release, and the `check_` functions have what every later version must
make of its data. A recorded release fixes the names and payloads here. The readings have their own times, and the
deadlines are past or thousands of years away, so no result depends on today's date.
"""

import json
import re
from contextlib import ExitStack, contextmanager, suppress

from tests.harness import packets
from tests.harness.broker_process import PROGRAM, BrokerProcess, wait_until
from tests.harness.http import request
from tests.harness.raw_client import CONNACK, RawClient
from tests.releases import quick_broker
from tests.releases.details import BaseSite
from tests.releases.stored import KEPT, storage_of
from tests.sinks.conftest import secret_file
from tests.sinks.servers import WebServer

STORED = ("users.json",)  # what `write` leaves beside `data`
# A first run ends with a snapshot. A second one writes only to the journal, and is killed.
RUNS = ("stopped", "killed")

FAR_AWAY = "9000-01-01"
# By user: which of its secrets still work, oldest first.
WORKING = {
    "plain": [True],
    "rotating": [True, True],
    "twice": [True, True, True],
    "with-deadline": [True, True],
    "too-late": [False, True],
    "rotated": [False, True],
    "half-way": [False, True, True],
    "removed": [False, False],
}

JUNE_MS, MINUTE_MS = 1_748_736_000_000, 60_000  # in 2025
FIELDS = {
    "temp": {"unit": "°C", "alarm": {"above": -15, "below": -30, "for": "10m"}},
    "leak": {"type": "boolean", "alarm": {"equals": True}},
}
OPEN = {
    "warm": [
        {"field": "leak", "state": "equals", "value": True, "limit": True, "since": JUNE_MS, "unit": None},
        {"field": "temp", "state": "above", "value": -8.5, "limit": -15, "since": JUNE_MS, "unit": "°C"},
    ],
    "recovering": [{"field": "temp", "state": "below", "value": -35, "limit": -30, "since": JUNE_MS, "unit": "°C"}],
    "waiting": [],
    "ended": [],
}

TARGETS = ("/mail", "/pager", "/app")


@contextmanager
def web_server(port):
    """Serve at a fixed port, because a `notify` sink knows its recipients by their URLs. Another test may have it now."""
    with ExitStack() as stack:
        servers = []

        def is_bound():
            with suppress(OSError):
                servers.append(stack.enter_context(WebServer(port=port)))
            return servers

        wait_until(is_bound, timeout=120, what=f"a free port {port}")
        yield servers[0]


class Site(BaseSite):
    """A broker with the configuration of this data, and the web server of its sinks."""

    def __init__(self, directory, nats, web, program):
        self.web = web
        urls = f"json://{web.address}/mail\njson://{web.address}/pager\n"
        sink = {"topics": ["notes/#"], "backoff": "20ms..100ms"}
        self.broker = BrokerProcess(
            directory,
            topics=[
                {"topic": "cold/#", "log": "cold", "fields": FIELDS, "time_field": "at", **KEPT},
                {"topic": "notes/#", "log": "notes", **KEPT},
                {"topic": "$highway/alarms/#", "log": "alarms", **KEPT},
            ],
            storage=storage_of(nats),
            limits={"session_expiry": "unlimited"},
            auth={"anonymous": True, "password_file": secret_file(directory / "passwd", "")["file"]},
            sinks={
                "people": sink | {"notify": {"urls": secret_file(directory / "urls", urls), "pause": "100ms"}},
                "app": sink | {"http": {"url": f"{web.url}/app"}},
            },
        )
        self.broker.program, self.broker.module = program, quick_broker.__name__

    def gets_in(self, user, secret):
        with RawClient(self.broker.port) as client:
            client.send(packets.connect(user, username=user, password=secret.encode()))
            return client.expect(CONNACK)[1] == 0

    def read(self, topic, minute, **values):
        self.publish(f"cold/{topic}", json.dumps({"at": JUNE_MS + minute * MINUTE_MS, **values}).encode())

    def fail_at(self, *paths):
        self.web.answer = lambda request: (503 if request.path in paths else 200, {})

    def notes_at(self, path):
        bodies = b" ".join(request.body for request in self.web.taken if request.path == path)
        return re.findall(r"note-(\w+)", bodies.decode())

    def wait_for_note(self, note, *paths):
        wait_until(lambda: all(note in self.notes_at(path) for path in paths), what=f"the note {note}")


@contextmanager
def site_in(directory, nats, program=PROGRAM):
    with web_server(10_201 if nats is None else 10_202) as web:  # below the ports of `free_port`
        yield Site(directory, nats, web, program)


def leave_users(site, run):
    """Return the secrets by user, oldest first."""
    secrets = {f"{run}-{kind}": [site.api(f"users?name={run}-{kind}", "POST")["secret"]] for kind in WORKING}

    def rotate(kind, options="", *, is_used=False):
        name = f"{run}-{kind}"
        secrets[name].append(site.api(f"users/rotate?name={name}{options}", "POST")["secret"])
        if is_used:
            assert site.gets_in(name, secrets[name][-1])

    for kind in "rotated", "half-way", "removed":
        rotate(kind, is_used=True)
    for kind in "rotating", "twice", "twice", "half-way":
        rotate(kind)
    rotate("with-deadline", f"&old_until={FAR_AWAY}")
    rotate("too-late", "&old_until=now")
    site.api(f"users?name={run}-removed", "DELETE")
    return secrets


def check_users(site, recorded):
    listed = site.api("users")
    assert [user["name"] for user in listed] == [user["name"] for user in recorded["listed"]]
    for user, before in zip(listed, recorded["listed"], strict=True):
        assert before.items() <= user.items()
    logins = [
        (name, secret, works)
        for name, secrets in recorded["secrets"].items()
        for secret, works in zip(secrets, WORKING[name.partition("-")[2]], strict=True)
    ]
    # These come first, because a newer secret would end them anyway.
    for name, secret, works in logins:
        assert works or not site.gets_in(name, secret), name
    for name, secret, works in logins:
        assert not works or site.gets_in(name, secret), name


def check_rotations_have_ended(site, recorded):
    assert not any(user["rotating"] for user in site.api("users"))
    assert site.gets_in("stopped-half-way", recorded["secrets"]["stopped-half-way"][-1])


def leave_alarms(site, run):
    with site.session("guard") as client:
        site.read(f"{run}/ended", 0, leak=True)
        site.read(f"{run}/ended", 1, leak=False)
        site.read(f"{run}/waiting", 0, temp=-10)
        site.read(f"{run}/waiting", 5, temp=-10)
        site.read(f"{run}/recovering", 0, temp=-40)
        site.read(f"{run}/recovering", 10, temp=-35)
        site.read(f"{run}/recovering", 15, temp=-20)
        site.read(f"{run}/warm", 0, temp=-9, leak=True)
        site.read(f"{run}/warm", 10, temp=-8.5)
        states = [json.loads(message.payload)["state"] for message in client.messages(5)]
        assert states == ["equals", "ok", "below", "equals", "above"]


def open_alarms(site):
    """Return the open alarms by topic, with the fields that 0.4.0 shows."""
    known = OPEN["warm"][0].keys()
    wait_until(lambda: site.api("devices")["complete"])
    rows = site.api("devices?search=cold/")["devices"]
    return {row["topic"]: [{key: alarm[key] for key in known} for alarm in row["alarms"]] for row in rows}


def check_open_alarms(site):
    assert open_alarms(site) == {f"cold/{run}/{kind}": alarms for run in RUNS for kind, alarms in OPEN.items()}
    metrics = request(site.broker.data / "admin.sock", "/metrics").body.decode()
    lines = [line for line in metrics.splitlines() if line.startswith("highway_value_alarms{") and 'log="cold"' in line]
    counts = {re.search(r'field="(\w+)"', line)[1]: float(line.split()[-1]) for line in lines}
    assert counts == {"leak": 2, "temp": 4}


def expect_alarm(client, topic, minute, since_minute, **members):
    """Check the next alarm. A later version may add members."""
    message, time_ms = client.message(), JUNE_MS + minute * MINUTE_MS
    times = {"time_ms": time_ms, "last_ms": time_ms, "since_ms": JUNE_MS + since_minute * MINUTE_MS}
    expected = {"topic": f"cold/{topic}", "silent_after_ms": None, **times, **members}
    found = json.loads(message.payload)
    assert message.topic == f"$highway/alarms/cold/{topic}"
    assert {key: found[key] for key in expected} == expected


def check_alarms_go_on(site, run):
    temp = {"field": "temp", "unit": "°C"}
    with site.session("guard") as client:
        # Each `for` has begun under the release. A minute before its end, nothing happens.
        site.read(f"{run}/waiting", 9, temp=-10)
        site.read(f"{run}/waiting", 10, temp=-11)
        expect_alarm(client, f"{run}/waiting", 10, 0, state="above", value=-11, limit=-15, **temp)
        site.read(f"{run}/recovering", 24, temp=-20)
        site.read(f"{run}/recovering", 25, temp=-21)
        expect_alarm(client, f"{run}/recovering", 25, 15, state="ok", value=-21, limit=-30, **temp)

        site.read(f"{run}/warm", 9, leak=True, temp=-20)  # older than the last temperature, which is known
        site.read(f"{run}/warm", 20, leak=False, temp=-15.1)  # within the margin
        expect_alarm(client, f"{run}/warm", 20, 20, field="leak", state="ok", value=False, limit=True)
        site.read(f"{run}/warm", 30, temp=-20)
        site.read(f"{run}/warm", 40, temp=-21)
        expect_alarm(client, f"{run}/warm", 40, 30, state="ok", value=-21, limit=-15, **temp)


def leave_sinks(site):
    """Leave one URL of the `notify` sink behind the other."""
    wait_until(lambda: site.api("bridges/people")["state"] == "connected")
    site.publish("notes/day", b"note-sent")
    site.wait_for_note("sent", *TARGETS)
    site.fail_at("/pager")
    site.publish("notes/day", b"note-half")
    site.wait_for_note("half", "/mail", "/app")
    wait_until(lambda: not site.api("bridges/app")["lag_records"])
    # After three more attempts at the pager, the sink knows that the mail has arrived.
    attempts = len(site.web.requests)
    wait_until(lambda: len(site.web.requests) >= attempts + 3)


def check_sinks(site):
    site.publish("notes/day", b"note-live")
    site.wait_for_note("live", *TARGETS)
    assert site.notes_at("/mail") == site.notes_at("/app") == ["unsent", "live"]
    assert site.notes_at("/pager") == ["half", "unsent", "live"]
    wait_until(lambda: not any(row["lag_records"] for row in site.api("bridges")))


def write(directory, program, nats=None):
    with site_in(directory, nats, program) as site:
        with site.broker:
            site.subscribe("guard", ("$highway/alarms/#", 1))
            secrets = leave_users(site, "stopped")
            leave_alarms(site, "stopped")
            leave_sinks(site)
        site.fail_at(*TARGETS)
        with site.broker:
            leave_alarms(site, "killed")
            secrets |= leave_users(site, "killed")
            site.publish("notes/day", b"note-unsent")
            (directory / "users.json").write_text(json.dumps({"secrets": secrets, "listed": site.api("users")}))
            site.broker.kill()


def check(directory, nats, *, is_thorough):
    recorded = json.loads((directory / "users.json").read_text())
    with site_in(directory, nats) as site:
        with site.broker:
            check_open_alarms(site)
            check_users(site, recorded)
            check_sinks(site)
            for run in RUNS:
                check_alarms_go_on(site, run)
        if not is_thorough:
            return
        # What this version has added to the earlier files opens too, and nothing comes twice.
        site.web.taken.clear()
        with site.broker:
            check_rotations_have_ended(site, recorded)
            still_open = {topic for topic, alarms in open_alarms(site).items() if alarms}
            assert still_open == {f"cold/{run}/waiting" for run in RUNS}
            with site.session("guard") as client:
                site.read("new", 0, leak=True)
                expect_alarm(client, "new", 0, 0, field="leak", state="equals", value=True, limit=True)
            site.publish("notes/day", b"note-last")
            site.wait_for_note("last", *TARGETS)
            assert [site.notes_at(path) for path in TARGETS] == [["last"]] * len(TARGETS)
