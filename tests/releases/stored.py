"""What a release stores for the tests. `test_stored.py` has what every later version must make of it."""

import re
import threading
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.http import request
from tests.harness.raw_client import PUBREC
from tests.harness.raw_client5 import RawClient5

# Nothing expires, so the files can be opened in any year.
KEPT = {"durability": "SAFE", "retention": "unlimited"}
TOPICS = [
    {"topic": "a/#", "log": "a", "segment_bytes": "64KiB", "flush_bytes": "16KiB", "compression": "none", **KEPT},
    {"topic": "each/#", "log": "each", "per_topic": True, **KEPT},
]
BULK = [(f"a/bulk/{number % 3}", b"%05d" % number * 1000) for number in range(40)]
MISSED = [b"missed-0", b"missed-1", b"missed-2"]
# Client id: filter, QoS, topic. Each has acknowledged one message, has one in flight, and has missed MISSED.
SESSIONS = {
    "wildcard": ("a/wildcard/#", 1, "a/wildcard/ü"),
    "exactly-once": ("a/once", 2, "a/once"),
    "member": ("$share/team/a/jobs", 1, "a/jobs"),
    "per-topic": ("each/Halle 1", 1, "each/Halle 1"),
    "replay": ("$replay/earliest/a/replay", 1, "a/replay"),
    "offsets": ("$log/earliest/+/a/offsets", 1, "a/offsets"),
}
FIRST_RELEASE = "0.1.0-first"  # it has no bridges, no sinks, no JetStream, and no + in $log


class Receivers:
    """A central broker for a bridge, and a stand-in for InfluxDB for a sink."""

    def __init__(self, directory):
        directory.mkdir()
        self.central = BrokerProcess(directory)
        self.sink_port = free_port()
        self.sunk = []
        route = {"from": "a/out", "to": "site/%t"}
        self.settings = {
            "bridges": {"up": {"addresses": [f"127.0.0.1:{self.central.port}"], "topics": [route]}},
            "sinks": {
                "db": {"topics": ["a/out"], "influxdb": {"url": f"http://127.0.0.1:{self.sink_port}/write?db=d"}}
            },
        }

    @contextmanager
    def running(self, *, refusing=False):
        """Run both. With `refusing`, they can never take a message of more than 4 KiB."""
        sunk = self.sunk
        limits = {"max_packet": "4KiB"} if refusing else {}
        self.central.write_config({"topics": [{"topic": "#", "log": "all"}], "limits": limits})

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                is_refused = refusing and len(body) > 4096
                if not is_refused:
                    sunk.extend(re.findall(rb"out-\w+", body))
                self.send_response(413 if is_refused else 204)
                self.end_headers()

        with self.central, ThreadingHTTPServer(("127.0.0.1", self.sink_port), Handler) as server:
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            try:
                yield
            finally:
                server.shutdown()


def storage_of(nats):
    if nats is None:
        return {"journal_file_bytes": "1MiB", "checkpoint_interval": "10m"}
    return {"engine": "jetstream", "servers": [nats.url], "monitors": [nats.monitor], "replicas": 1}


def new_broker(directory, nats, **settings):
    storage, topics = storage_of(nats), TOPICS
    if nats is not None:
        topics = [{"topic": entry["topic"], "log": entry["log"], **KEPT} for entry in TOPICS]
    return BrokerProcess(directory, topics=topics, storage=storage, limits={"session_expiry": "unlimited"}, **settings)


def publish_numbered(broker, sequences):
    with RawClient5.connected(broker.port, "numbering") as client:
        for sequence in sequences:
            numbering = [("highway-producer", "p"), ("highway-sequence", sequence)]
            client.publish("a/numbered", sequence.encode(), user_property=numbering)


def leave_session(broker, publisher, name):
    topic_filter, qos, topic = SESSIONS[name]
    with broker.client(name, clean=False) as client:
        assert client.subscribe((topic_filter, qos)) == [qos]
        publisher.publish(topic, b"acknowledged")
        client.message()
        client.auto_ack = False
        publisher.publish(topic, b"in flight", qos=qos)
        client.message()
        client.disconnect()


def write(directory, program, nats=None):
    """Store everything with the broker `program`. After its last start, it writes only to the journal and is killed."""
    port, receivers = free_port(), Receivers(directory / "central")
    broker = new_broker(directory, nats, http={"bind": "127.0.0.1", "port": port}, **receivers.settings)
    broker.program = program
    with receivers.running(), broker, broker.client("publisher") as publisher:
        for topic, payload in BULK:
            publisher.publish(topic, payload)
        publisher.publish("a/kept/early", b"in the snapshot", retain=True)
        publisher.publish("a/kept/deleted", b"soon gone", retain=True)
        for name in SESSIONS:
            leave_session(broker, publisher, name)
        publisher.publish("a/out", b"out-sent")
        wait_until(lambda: receivers.sunk, timeout=30)
        wait_until(lambda: not any(row["lag_records"] for row in request(port, "/api/v1/bridges").json()))
    with ExitStack() as stack:
        stack.callback(broker.start().kill)
        publisher = stack.enter_context(broker.client("publisher", clean=False))
        for _, qos, topic in SESSIONS.values():
            for payload in MISSED:
                publisher.publish(topic, payload, qos=qos)
        publisher.publish("a/kept/late", b"in the journal", retain=True)
        publisher.publish("a/kept/deleted", b"", retain=True)
        publisher.publish("a/out", b"out-unsent")
        publish_numbered(broker, "13")
        publisher.send(packets.publish("a/unreleased", b"once", qos=2, packet_id=999))
        publisher.expect(PUBREC)
