"""Publish and read messages at the processes on both sides of a bridge."""

from tests.harness.broker_process import BrokerProcess
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all
from tests.harness.raw_client5 import RawClient5


def numbers(count: int, *, first: int = 0) -> list[bytes]:
    return [b"%d" % number for number in range(first, first + count)]


def publish(process: BrokerProcess, topic: str, *payloads: bytes) -> None:
    publish_all(process.port, topic, [*payloads])


def stored(process: BrokerProcess, topic: str = "site7/plant/a") -> list[bytes]:
    found = read_log(process.port, topic.partition("/")[0] + "/#")
    return [record.payload for record in found if record.topic == topic]


def subscriber(process, topic_filter):
    client = RawClient5.connected(process.port, "subscriber")
    client.subscribe((topic_filter, 0))
    return client


def retained(process, topic_filter):
    with subscriber(process, topic_filter) as client:
        return [message.payload for message in client.waiting_messages()]
