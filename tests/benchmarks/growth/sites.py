"""A broker with so many messages, topics, sessions and so on, and the ways to use it."""

import json
import os
import shlex
import signal
import time
from typing import NamedTuple

from tests.benchmarks.growth.launcher import PATIENCE_S
from tests.benchmarks.growth.meter import MeteredBroker
from tests.harness import packets
from tests.harness.broker_process import free_port, wait_until
from tests.harness.http import request
from tests.harness.raw_client import PUBACK, SUBACK, RawClient, close_all

_AT_ONCE = 500  # packets, connections or users
_DAY_MS = 86_400_000
WARM, COLD = b'{"temp": 9}', b'{"temp": 1}'


class Sizes(NamedTuple):
    """The defaults are the usual sizes."""

    messages: int = 30_000  # readings in the log `meters`, which has a history. A tenth are on meter/busy
    topics: int = 1000  # meter/N, which share the other readings. A tenth as many gateways have sent their state
    logs: int = 100  # dev/N/t, of an entry with `per_topic`
    sessions: int = 1000  # device-N, each with a missed message. A tenth are online, a tenth in groups, a tenth banned
    filters: int = 1000  # of the session `app`
    rules: int = 500  # access rules, each for one user
    common_rules: int = 10  # that deny a topic to all clients, before the rule that allows everything
    users: int = 1000  # user-N, which are stored and have a claim; and as many in the password file
    retained: int = 2000  # state/N/power
    commands: int = 1000  # commands/box-N/set, which wait in mailboxes
    alarms: int = 1000  # open on cold/N, and as many past ones


def tenth_of(count):
    return range(max(1, count // 10))


def settings_of(sizes, port, central_port):
    rules = [{"allow": "subscribe", "user": f"user-{n}", "topic": f"site/{n}/#"} for n in range(sizes.rules)]
    rules += [{"deny": "publish", "topic": f"site/{n}/secret"} for n in range(sizes.common_rules)]
    rules.append({"allow": "subscribe", "topic": "owned/%{stored.devices}/#"})
    rules.append({"allow": ["publish", "subscribe", "replay", "fetch"], "topic": "#"})
    rules.append({"allow": "subscribe", "topic": "$highway/alarms/#"})
    rules.append({"allow": "publish", "topic": "$SYS/broker/connection/+/state"})
    unlimited = dict.fromkeys(["new_topics", "reconnect_rate", "connect_rate_per_address"], "unlimited")
    limits = {"max_subscriptions": 2 * sizes.filters + 100, "max_retained": 10**7, "connect_timeout": "5m"}
    central = {"addresses": [f"127.0.0.1:{central_port}"]}
    health = {"from": "$highway/alarms/$SYS/health", "to": "site/%t"}
    return {
        "listeners": {"local": {"port": port}},
        # With the default, a repeated read would come from the cache on the usual site, and from the disk on the large one.
        "storage": {"cache_bytes": "4MiB"},
        "limits": unlimited | limits,
        "auth": {"anonymous": True, "password_file": "passwd", "stored_claims": ["devices"], "acl": rules},
        "topics": [
            {"topic": "meter/+", "log": "meters", "time_field": "time", "history": "10y", "fields": {"kwh": {}}},
            {"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": 5}}}},
            {"topic": "dev/#", "log": "dev", "per_topic": True, "max_logs": sizes.logs + 1000},
            {"topic": "commands/#", "log": "commands", "expires_after": "1d", "mailbox": "commands/%c/#"},
            {"topic": "$highway/receipts/#", "log": "receipts"},
            {"topic": "bulk/#", "log": "bulk", "segment_bytes": "64KiB", "flush_bytes": "64KiB"},
            {"topic": "jobs/#", "log": "jobs"},
            {"topic": "#", "log": "rest"},
        ],
        "groups": {"workers": {"topic": "jobs/#"}, "readers": {"topic": "meter/+"}},
        "bridges": {
            "uplink": central | {"client_id": f"uplink-{port}", "topics": [{"from": "out/#"}, health]},
            "paused-uplink": central | {"client_id": f"paused-{port}", "topics": [{"from": "meter/+"}]},
        },
        "sinks": {
            "unpacker": {"topics": ["packs/#"], "unpack": {"to": "unpacked/{id}"}},
            "paused-unpacker": {"topics": ["meter/+"], "unpack": {"to": "copies/{$topic.1}"}},
        },
    }


class Site:
    """`number` differs for each call of a row, so that the call can name a new client or topic."""

    def __init__(self, launcher, folder, sizes):
        self.folder = folder
        self.sizes = sizes
        self.port = free_port()
        self.socket = folder / "highway-data" / "admin.sock"
        self.now_ms = int(time.time() * 1000)
        self.number = 0
        self._logins = {}
        self._online = []
        (folder / "central").mkdir(parents=True)
        self.broker = MeteredBroker(launcher, folder)
        self._central = MeteredBroker(launcher, folder / "central")
        self.timing = self.broker.timing

    # The ways to use it.

    def fill_in(self, text):
        """Replace {n}, {port}, {now_ms}, {day_ago_ms}, and the names of the sizes."""
        times = {"now_ms": self.now_ms, "day_ago_ms": self.now_ms - _DAY_MS}
        return text.format(n=self.number, port=self.port, **times, **self.sizes._asdict())

    def do(self, step):
        """Do `highway ARGUMENT... [< FILE]`, `METHOD PATH [< FILE]`, or a function of the site. Return its output."""
        if callable(step):
            return step(self)
        line, _, file = self.fill_in(step).partition(" < ")
        first, *words = shlex.split(line)
        if first == "highway":
            return self.broker.run(words, file or os.devnull)
        return self.ask(first, *words, (self.folder / file).read_bytes() if file else None)

    def ask(self, method, path, body=None):
        path = path if path.startswith("/") else f"/api/v1/{path}"
        answer = request(self.socket, path, method=method, body=body, timeout=PATIENCE_S)
        assert answer.status in (200, 204), f"{method} {path}: {answer.status} {answer.body[:500]}"
        return answer.body.decode()

    def wait_for(self, path, condition):
        wait_until(lambda: condition(json.loads(self.ask("GET", path))), timeout=PATIENCE_S, what=path)

    def write(self, name, content):
        """Write a text, or else JSON, into the site's folder."""
        (self.folder / name).write_text(content if isinstance(content, str) else json.dumps(content))

    def dial(self):
        return RawClient(self.port, timeout=PATIENCE_S)

    def client(self, client_id="", **settings):
        client = self.dial()
        client.login(client_id, keep_alive=0, **settings)
        return client

    def add_users(self, names):
        """Store users whose claim `devices` is their own name, and return the login of each."""
        logins = {}
        for part in _parts_of(names):
            body = json.dumps([{"name": name, "claims": {"devices": [name]}} for name in part])
            for user in json.loads(self.ask("POST", "users", body.encode())):
                logins[user["name"]] = {"username": user["name"], "password": user["secret"].encode()}
        return logins

    def publish(self, topics, payload=b"1", **flags):
        """Publish to each topic with QoS 1. `payload` may be a function of the message's number."""
        payload_of = payload if callable(payload) else lambda _: payload
        encoded = [
            packets.publish(topic, payload_of(number), qos=1, packet_id=1 + number % _AT_ONCE, **flags)
            for number, topic in enumerate(topics)
        ]
        with self.client() as client:
            for part in _parts_of(encoded):
                client.send(b"".join(part))
                for _ in part:
                    client.expect(PUBACK)

    def open_sessions(self, sessions):
        """Log in and subscribe with each (client id, login, filter), and yield the clients."""
        for part in _parts_of(list(sessions)):
            clients = [self.dial() for _ in part]
            for client, (client_id, login, topic_filter) in zip(clients, part, strict=True):
                connect = packets.connect(client_id, clean=False, keep_alive=0, **login)
                client.send(connect + packets.subscribe(1, (topic_filter, 1)))
            for client in clients:
                assert client.expect(SUBACK)[-1] == 1
                yield client

    def leave_sessions(self, sessions):
        for client in self.open_sessions(sessions):
            client.close()

    def set_alarms(self, names, payload):
        """Publish a temperature on cold/NAME for each name, and wait until the last alarm has fired or cleared."""
        topics = [f"cold/{name}" for name in names]
        self.publish(topics, payload)
        self.wait_for(f"alarms?topic={topics[-1]}", lambda found: bool(found["alarms"]) == (payload == WARM))

    # Its life.

    def build(self):
        central_port = free_port()
        self.write("central/highway.yaml", {"listeners": {"local": {"port": central_port}}})
        self._central.start()
        self.settings = settings_of(self.sizes, self.port, central_port)
        self.write("highway.yaml", self.settings)
        self.write("names", "".join(f"person-{number}\n" for number in range(self.sizes.users)))
        self.do("highway users generate --file passwd < names")
        self.broker.start()
        self.do("POST bridges/paused-uplink/pause")
        self.do("POST bridges/paused-unpacker/pause")
        self._logins = self.add_users([f"user-{number}" for number in range(self.sizes.users)])
        self._add_sessions()
        self._add_messages()
        for payload in WARM, COLD, WARM:
            self.set_alarms(range(self.sizes.alarms), payload)
        # The restart writes all logs to their files, which would otherwise happen during some row.
        self.broker.stop()
        self.broker.start()
        self.connect_devices()
        self.do("GET status")
        self.broker.measure_idling()

    def connect_devices(self):
        self._disconnect_devices()
        for client in self.open_sessions(map(self._device, tenth_of(self.sizes.sessions))):
            self._online.append(client.socket.dup())  # the original is closed after each row
            client.close()

    def close(self):
        close_all()
        self._disconnect_devices()
        self.broker.stop(signal.SIGKILL)
        self._central.stop(signal.SIGKILL)

    def _disconnect_devices(self):
        while self._online:
            self._online.pop().close()

    def _device(self, number):
        login = self._logins[f"user-{number % self.sizes.users}"]
        return f"device-{number}", login, f"fleet/{number}/#"

    def _add_sessions(self):
        some = tenth_of(self.sizes.sessions)
        self.leave_sessions(map(self._device, range(self.sizes.sessions)))
        self.leave_sessions((f"member-{number}", {}, f"$share/team-{number}/fleet/{number}/#") for number in some)
        self.leave_sessions([("archive", {}, "meter/+")])
        with self.client("app", clean=False) as app:
            for part in _parts_of(self.app_topics()):
                assert set(app.subscribe(*((topic, 1) for topic in part))) == {1}
        for number in some:
            self.do(f"POST bans?kind=client&name=stolen-{number}")

    def app_topics(self):
        return [f"app/{number}/v" for number in range(self.sizes.filters)]

    def _add_messages(self):
        sizes = self.sizes
        step_ms = _DAY_MS // sizes.messages
        others = (f"meter/{number % sizes.topics}" for number in range(sizes.messages))
        meters = [next(others) if number % 10 else "meter/busy" for number in range(sizes.messages)]
        self.publish(meters, lambda n: b'{"time": %d, "kwh": %d}' % (self.now_ms - _DAY_MS + n * step_ms, n))
        self.publish(f"dev/{number}/t" for number in range(sizes.logs))
        self.publish(f"fleet/{number}/set" for number in range(sizes.sessions))
        self.publish((f"state/{number}/power" for number in range(sizes.retained)), retain=True)
        self.publish((f"$SYS/broker/connection/gateway-{n}/state" for n in tenth_of(sizes.topics)), retain=True)
        self.publish(f"commands/box-{number}/set" for number in range(sizes.commands))
        self.publish(["packs/1"], b'{"id": "a", "temp": 1}')


def _parts_of(items):
    return (items[start : start + _AT_ONCE] for start in range(0, len(items), _AT_ONCE))
