"""A door that sleeps at a cluster's node while a camera fills the log of its commands."""

import random
from dataclasses import replace

from tests.harness import packets

LIMIT = 40_000


def limit(nodes, **limits):
    for node in nodes:
        node.logs = [replace(node.logs[0], **limits)]
        node.storage.change_logs(node.logs)
        node.broker.reconfigure(node.settings)
        node.follow()


def sleep(node, name="door", topic_filter="door/#"):
    node.connect(name, clean=False).send(packets.subscribe(1, (topic_filter, 1), ("$gap/#", 1))).drop()


def command(node, *payloads):
    for payload in payloads:
        node.engine.append("all", payload, topic=b"door/lock")
    node.settle()


def flood(node):
    """Exceed the limit; return the end of the log before that."""
    end = node.storage.logs["all"].high_watermark
    for number in range(12):
        node.engine.store("all", random.Random(number).randbytes(LIMIT // 10), topic=b"camera")
    return end
