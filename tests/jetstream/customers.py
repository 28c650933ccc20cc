"""A cluster from which two of three flats are to be erased, and direct requests to its NATS servers."""

import asyncio

from highway.jetstream.link import Link
from tests.harness.http import ask
from tests.harness.log_reader import read_log

ENTRY = {"topic": "flat/+", "log": "flats", "history": "10y"}
SETTINGS = {"topics": [ENTRY], "groups": {"billing": {"topic": "flat/+"}}}
SECRET = b"serial-5f2c91d7"


def request(server, function, **body):
    """Call a function of the JetStream API."""

    async def call():
        link = await Link.open([server.url])
        try:
            return await link.request(function, body)
        finally:
            await link.close()

    return asyncio.run(call())


def creation_times(server):
    return {one["config"]["name"]: one["created"] for one in request(server, "STREAM.LIST")["streams"]}


class Customers:
    """Fills the cluster of a running node that has `SETTINGS`, and stops the node."""

    def __init__(self, node, directory):
        self.node = node
        self.work_dir = directory / "work"
        self.work_dir.mkdir()
        with node.client("away", clean=False) as away:
            away.subscribe(("flat/+", 1))
        with node.client("meter") as meter:
            for number in range(10):
                for topic, payload in ("flat/7", SECRET), ("flat/8", b"%d" % number), ("flat/9", SECRET):
                    meter.publish(topic, payload, retain=True)
        self.records = read_log(node.port, "flat/+")
        self.kept = [record for record in self.records if record.topic == "flat/8"]
        assert node.stop() == 0

    @property
    def options(self):
        return "--apply", "--work-dir", self.work_dir, "-c", self.node.config

    @property
    def command(self):
        return "log", "erase", "flat/7", "flat/9", *self.options

    def check_unchanged(self):
        assert list(self.work_dir.iterdir()) == []
        assert read_log(self.node.port, "flat/+") == self.records

    def check_erased(self):
        """Start the node, and check that only the erased messages are missing."""
        assert list(self.work_dir.iterdir()) == []
        node = self.node.start()
        payloads = [record.payload for record in self.kept]
        with node.client("away", clean=False) as away, node.client("worker") as worker:
            worker.subscribe(("$share/billing/flat/+", 1))
            for client in away, worker:
                assert [message.payload for message in client.messages(10)] == payloads
        assert read_log(node.port, "flat/+") == self.kept
        assert [point["value"] for point in ask(node, "history?topic=flat/8&points=all")] == list(range(10))
