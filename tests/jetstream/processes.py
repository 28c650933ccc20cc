"""Cluster nodes in processes of their own."""

from tests.harness.broker_process import wait_until
from tests.harness.http import ask

ENTRY = {"topic": "plant/#", "log": "plant", "durability": "SAFE", "retention": "7d"}


def storage_of(server):
    return {"engine": "jetstream", "servers": [server.url], "monitors": [server.monitor], "replicas": 1}


def chart(node):
    return [point["value"] for point in ask(node, "history?topic=plant/1&points=all")]


def wait_until_loaded(node):
    """Wait until all nodes have ended the takeover that follows each start and stop, and that causes a warning."""
    wait_until(lambda: not any("still loading sessions" in one["text"] for one in ask(node, "status")["attention"]))
