"""Run an embedded broker on a data directory, between the commands of a test."""

from highway import Broker
from highway.storage.checking.directory_view import look_at
from highway.storage.checking.stored_records import iterate_records
from tests.harness.broker_process import SMALL_FILES
from tests.harness.raw_client import RawClient


def broker_on(directory):
    return Broker({"data_dir": directory, "storage": SMALL_FILES})


def publish(directory, payload):
    """Start a broker, store a retained message, and stop the broker."""
    with broker_on(directory) as broker, RawClient.connected(broker.port, "sensor") as client:
        client.publish("plant/temp", payload, retain=True)


def payloads_in(directory):
    """Return the messages that a start would find."""
    log = look_at(directory).logs["other"]
    return [record[-1] for record in iterate_records(log, 0, None, lambda _: None)]


def files_in(directory):
    """Return the content of each file below a directory, and None for each folder."""
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}
