"""A second set of stored data, since 0.2.0: many kinds of sessions, kept messages, dead letters, bans and devices.

Each `leave_` function runs against the broker of a release. The `check_` function after it has what every later version
must make of that. Both use only MQTT and the HTTP API. A recorded release fixes the names and payloads here.
"""

import hashlib
import json
from base64 import b64encode
from contextlib import contextmanager
from functools import partial

from tests.harness import packets, packets5
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request
from tests.harness.raw_client import CONNACK, PUBACK, PUBCOMP, PUBREC, PUBREL, RawClient
from tests.harness.raw_client5 import RawClient5
from tests.releases.stored import KEPT, storage_of

FOREVER = 0xFFFFFFFF
NO_LOCAL, RETAIN_AS_PUBLISHED = 0x04, 0x08
SMALL = {"segment_bytes": "64KiB", "flush_bytes": "16KiB", "compression": "none"}
SENSORS = [f"sensor-{number}" for number in range(30)]
BANS = {("user", "thief", "stolen"), ("address", "192.0.2.0/24", "scanner"), ("client", "intruder", "")}
RULES = [
    {"deny": ["subscribe"], "client": "clerk", "topic": "a/office/secret"},
    {"allow": ["publish", "subscribe", "replay", "fetch"], "topic": "#"},
]
PAUSING_RULE = {"deny": ["subscribe"], "client": "paused", "topic": "a/paused"}
ANNA, BERT, THIEF = ({"username": name, "password": b"secret"} for name in ("anna", "bert", "thief"))


def write_passwords(path):
    salt = b"twelve bytes"
    digest = b64encode(hashlib.pbkdf2_hmac("sha512", b"secret", salt, 101)).decode()
    path.write_text(
        "".join(f"{one['username']}:$7$101${b64encode(salt).decode()}${digest}\n" for one in (ANNA, BERT, THIEF))
    )
    path.chmod(0o600)


class BaseSite:
    """A broker, with the calls of its clients and its operator."""

    broker: BrokerProcess

    def api(self, path, method="GET"):
        answer = request(self.broker.data / "admin.sock", f"/api/v1/{path}", method=method)
        assert answer.status < 300, answer
        return answer.json() if answer.body else None

    def publish(self, topic, *payloads, **options):
        with RawClient5.connected(self.broker.port, "publisher") as client:
            for payload in payloads:
                assert client.publish(topic, payload, **options) < 0x80

    @contextmanager
    def session(self, name, *filters, acknowledges=True, subscribing=None, **settings):
        """Begin an MQTT 5 session with these filters, or resume it if there are none."""
        connect = partial(RawClient5.connected, clean_start=False, session_expiry_interval=FOREVER)
        with connect(self.broker.port, name, **settings) as client:
            assert client.session_present == (not filters), name
            client.auto_ack = acknowledges
            if filters:
                assert max(client.subscribe(*filters, **subscribing or {})) < 0x80, name
            yield client
            assert client.waiting_messages() == [], name
            client.leave()

    def subscribe(self, name, *filters, **options):
        with self.session(name, *filters, **options):
            pass

    def expect(self, name, *payloads, **settings):
        """Resume a session, check that it gets exactly these payloads, and return the messages."""
        with self.session(name, **settings) as client:
            found = client.messages(len(payloads))
            assert [message.payload for message in found] == list(payloads), name
            return found

    def flood(self, log):
        self.publish(f"{log}/noise", *[b"x" * 40_000] * 8)

    def start_of(self, log):
        return self.api(f"logs/{log}")["log_start_offset"]

    def trim(self, log, *, before):
        def is_trimmed():
            self.api(f"retention/trim?log={log}&before={before}", "POST")
            return self.start_of(log)

        wait_until(is_trimmed, timeout=30, every=0.2)


class Site(BaseSite):
    """A broker with the configuration of this data, and the receivers of its bridge and its sink."""

    def __init__(self, directory, receivers, nats):
        self.receivers, self.is_cluster = receivers, nats is not None
        only_embedded = {
            "trimmed": SMALL,
            "flooded": {**SMALL, "retention_bytes": "128KiB"},
            "each": {"per_topic": True},
        }
        topics = [
            {"topic": f"{log}/#", "log": log, **KEPT, **({} if nats else only_embedded.get(log, {}))}
            for log in ("a", "b", *only_embedded)
        ]
        self.broker = BrokerProcess(directory)
        limits = {"session_expiry": "unlimited", "will_grace": "0s"}
        self._settings = {"topics": topics, "storage": storage_of(nats), "limits": limits, **receivers.settings}
        write_passwords(directory / "passwd")
        self.configure(RULES)

    def configure(self, rules, **storage):
        storage = self._settings["storage"] | storage
        self.broker.write_config(
            {**self._settings, "storage": storage, "auth": {"anonymous": True, "password_file": "passwd", "acl": rules}}
        )

    def connack(self, name, **settings):
        with RawClient(self.broker.port) as client:
            client.send(packets.connect(name, clean=False, **settings))
            return client.expect(CONNACK)[1]


def leave_fleet(site):
    for name in SENSORS:
        with site.broker.client(name, clean=False) as client:
            client.subscribe((f"each/{name}", 1), ("b/everyone", 1))
            client.disconnect()
    for name in SENSORS[::2]:
        site.publish(f"each/{name}", name.encode())
    site.publish("b/everyone", b"to all")


def check_fleet(site):
    for number, name in enumerate(SENSORS):
        expected = [b"to all"] if number % 2 else [name.encode(), b"to all"]
        with site.broker.client(name, clean=False) as client:
            assert client.session_present, name
            found = client.messages(len(expected)) + client.waiting_messages()
            assert sorted(message.payload for message in found) == expected
            client.disconnect()


def leave_options(site):
    filters = ("a/options", 1 | NO_LOCAL | RETAIN_AS_PUBLISHED), ("b/options/+", 0), ("a/unsubscribed", 1)
    subscribing = {"subscription_identifier": 7, "user_property": [("with-offset", "1")]}
    with site.session("options", *filters, subscribing=subscribing, **ANNA) as client:
        client.unsubscribe("a/unsubscribed")
    site.publish("a/unsubscribed", b"not wanted")
    site.publish("a/options", b"missed", retain=True, content_type="text/plain", user_property=[("unit", "km/h")])
    site.subscribe("paused", ("a/paused", 1))


def check_options(site):
    shown = site.api("sessions/options")
    assert (shown["user"], shown["protocol"], shown["subscriptions"], shown["online"]) == ("anna", 5, 2, False)
    assert site.connack("options", **BERT) != 0
    with site.session("options", **ANNA) as client:
        missed = client.message()
        assert (missed.payload, missed.qos, missed.retain, missed.identifiers) == (b"missed", 1, True, [7])
        assert missed.all("content_type") == ["text/plain"]
        assert dict(missed.all("user_property")).keys() == {"unit", "offset", "timestamp"}
        client.publish("a/options", b"its own")
        site.publish("b/options/1", b"live")
        live = client.message()
        assert (live.payload, live.qos) == (b"live", 0)
    site.expect("paused", b"during the pause")


def leave_in_flight(site):
    with site.session("window", ("a/window", 1), acknowledges=False) as client:
        site.publish("a/window", b"first", b"second", b"third")
        assert [message.packet_id for message in client.messages(3)] == [1, 2, 3]
        client.send(packets5.ack(PUBACK, 2))
    site.publish("a/window", b"missed")
    site.publish("a/state/1", b"one", retain=True)
    site.publish("a/state/2", b"two", retain=True)
    with site.session("retained", ("a/state/#", 1), acknowledges=False, receive_maximum=1) as client:
        assert client.message().payload == b"one"


def check_in_flight(site):
    found = site.expect("window", b"first", b"third", b"missed")
    assert [message.packet_id for message in found if message.dup] == [1, 3]
    with site.session("retained") as client:
        found = [client.message()]
        while found[-1].payload != b"two":  # the retained messages may begin again after a restart
            found.append(client.message())
        assert (found[0].payload, found[0].dup) == (b"one", True)
        assert all(message.retain for message in found)


def leave_exchanges(site, name):
    """Leave one QoS 2 exchange after its PUBREL, and one before its PUBREC."""
    with site.session(name, (f"a/{name}", 2), acknowledges=False) as client:
        site.publish(f"a/{name}", b"received", b"unanswered", qos=2)
        assert [message.packet_id for message in client.messages(2)] == [1, 2]
        client.send(packets5.ack(PUBREC, 1))
        client.expect(PUBREL)


def check_exchanges(site, name):
    with site.session(name, acknowledges=False) as client:
        assert client.expect_ack(PUBREL).packet_id == 1
        client.send(packets5.ack(PUBCOMP, 1))
        found = client.message()
        assert (found.payload, found.qos, found.packet_id, found.dup) == (b"unanswered", 2, 2, True)
        client.send(packets5.ack(PUBREC, 2))
        assert client.expect_ack(PUBREL).packet_id == 2
        client.send(packets5.ack(PUBCOMP, 2))


def leave_replays(site):
    start = site.api("logs/b")["high_watermark"]
    site.publish("b/history", b"0", b"1", b"2", b"beyond the end")
    asked = {"user_property": [("replay-from", "earliest"), ("replay-until", str(start + 3))]}
    with site.session("half-way", ("$end/#", 1), acknowledges=False, receive_maximum=1) as client:
        client.subscribe(("b/history", 1), **asked)
        client.send(packets5.ack(PUBACK, client.message().packet_id))
        assert client.message().payload == b"1"
    with site.session("at-the-end", ("$end/#", 1), acknowledges=False) as client:
        client.subscribe(("b/history", 1), **asked)
        for _ in range(3):
            client.send(packets5.ack(PUBACK, client.message().packet_id))
        assert client.message().topic == "$end/b"


def check_replays(site):
    for name, payloads in ("half-way", [b"1", b"2"]), ("at-the-end", []):
        with site.session(name) as client:
            *found, notice = client.messages(len(payloads) + 1)
            assert [message.payload for message in found] == payloads
            assert (notice.topic, json.loads(notice.payload)) == ("$end/b", {"until": 4})


def leave_gaps(site):
    site.subscribe("gap-unknown", ("trimmed/news", 1), ("$gap/#", 1))
    site.subscribe("gap-unanswered", ("trimmed/news", 1), ("$gap/#", 1))
    site.publish("trimmed/news", b"lost")
    site.flood("trimmed")
    site.trim("trimmed", before=9)
    site.publish("trimmed/news", b"after the gap")
    with site.session("gap-unanswered", acknowledges=False) as client:
        client.messages(2)


def check_gaps(site):
    last = site.start_of("trimmed") - 1
    for name in "gap-unknown", "gap-unanswered":
        with site.session(name) as client:
            found = {message.topic: message for message in client.messages(2)}
            assert json.loads(found["$gap/trimmed"].payload) == {"from": 0, "to": last, "reason": "retention"}
            assert found["trimmed/news"].payload == b"after the gap"
            assert found["trimmed/news"].all("user_property") == [("gap", f"0-{last}"), ("gap-reason", "retention")]


def leave_kept(site):
    site.subscribe("sleeper", ("flooded/sleeper", 2), ("$gap/#", 1))
    site.subscribe("sleeping-member", ("$share/night/flooded/jobs", 1))
    with site.session("dozer", ("flooded/dozer", 1), acknowledges=False) as client:
        site.publish("flooded/dozer", b"in flight")
        client.message()
    site.publish("flooded/sleeper", b"open", b"close", qos=2, user_property=[("by", "anna")])
    site.publish("flooded/jobs", b"job")
    site.flood("flooded")
    wait_until(lambda: site.start_of("flooded") > 4, timeout=90, every=0.2)


def check_kept(site):
    assert site.start_of("flooded") > 4  # so only the copies have these messages
    for message in site.expect("sleeper", b"open", b"close"):
        assert (message.qos, message.all("user_property")) == (2, [("by", "anna")])
    assert site.expect("dozer", b"in flight")[0].dup
    site.expect("sleeping-member", b"job")


def leave_groups(site):
    site.subscribe("manager", ("$share/office/a/office/#", 1))
    with site.session("clerk", ("$share/office/a/office/#", 1)) as client:
        site.publish("a/office/secret", b"set aside")
        site.publish("a/office/open", b"done")
        assert client.message().payload == b"done"
    site.publish("a/office/open", b"waiting")


def check_groups(site):
    site.expect("clerk", b"waiting")
    site.expect("manager", b"set aside")


def refused_by(site, name):
    shown = site.api(f"bridges/{name}")
    return shown["set_aside"], shown["waiting"]


def leave_refused(site):
    site.publish("a/out", b"out-large " + b"x" * 5000, b"out-sent")
    wait_until(lambda: refused_by(site, "up") == refused_by(site, "db") == (1, 0), timeout=30)
    wait_until(lambda: not any(row["lag_records"] for row in site.api("bridges")), timeout=30)


def check_refused(site):
    with site.receivers.central.client("central") as central:
        central.subscribe(("$replay/earliest/site/a/out", 1))
        wait_until(lambda: refused_by(site, "up") == refused_by(site, "db") == (1, 0), timeout=30)
        site.publish("a/out", b"out-live")
        assert central.message().payload == b"out-live"
        wait_until(lambda: site.receivers.sunk, timeout=30)
        for name in "up", "db":
            site.api(f"bridges/{name}/retry", "POST")
        assert central.message().payload.startswith(b"out-large")
        wait_until(lambda: b"out-large" in site.receivers.sunk, timeout=30)
        assert site.receivers.sunk == [b"out-live", b"out-large"]


def leave_bans(site):
    site.api("bans?kind=user&name=thief&reason=stolen", "POST")
    site.api("bans?kind=address&name=192.0.2.0/24&reason=scanner", "POST")
    site.api("bans?kind=client&name=pardoned", "POST")


def check_bans(site):
    assert {(ban["kind"], ban["name"], ban["reason"]) for ban in site.api("bans")} == BANS
    assert site.connack("intruder") != 0
    assert site.connack("any", **THIEF) != 0
    assert site.connack("pardoned", **BERT) == 0


def leave_devices(site):
    with site.broker.client("probe") as client:
        client.publish("a/probe", b"21.5")
    assert site.connack("probe", **THIEF) != 0


def check_devices(site):
    """Check the client and its refusal, which only the list of devices has: the logs don't."""
    (row,) = [row for row in site.api("devices?search=probe")["devices"] if row["topic"] == "a/probe"]
    assert (row["client"], row["log"]) == ("probe", "a")
    assert "ban" in row["refusal"]["reason"]


def write(site):
    """Store everything. The first run ends with a snapshot; the second writes only to the journal and is killed."""
    site.configure(RULES, **{} if site.is_cluster else {"checkpoint_interval": "1s", "reaper_interval": "1s"})
    with site.receivers.running(refusing=True), site.broker:
        for leave in leave_fleet, leave_options, leave_in_flight, leave_replays, leave_groups, leave_gaps:
            leave(site)
        leave_exchanges(site, "exchange-early")
        if not site.is_cluster:
            leave_kept(site)
        leave_refused(site)
        leave_bans(site)
        leave_devices(site)
        site.subscribe("mourner", ("a/will", 1))
    site.configure([PAUSING_RULE, *RULES])
    with site.broker, site.broker.client("dying", will=("a/will", b"gone", 1, False)):
        site.expect("paused")
        site.publish("a/paused", b"during the pause")
        site.api("bans?kind=client&name=intruder", "POST")
        site.api("bans?kind=client&name=pardoned", "DELETE")
        leave_exchanges(site, "exchange-late")
        site.broker.kill()


def check(site, *, is_thorough):
    with site.receivers.running():
        with site.broker:
            check_devices(site)
            for one in check_fleet, check_options, check_in_flight, check_replays, check_groups, check_gaps:
                one(site)
            check_exchanges(site, "exchange-early")
            check_exchanges(site, "exchange-late")
            if not site.is_cluster:
                check_kept(site)
            check_refused(site)
            check_bans(site)
            site.expect("mourner", b"gone")
        if not is_thorough:
            return
        # What this version has added to the earlier files opens too, and nothing comes twice.
        with site.broker:
            check_bans(site)
            for name in sorted({row["client"] for row in site.api("sessions")} - {"options", "pardoned", *SENSORS}):
                site.expect(name)
