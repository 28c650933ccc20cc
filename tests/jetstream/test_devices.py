"""Which sensors are known or forgotten is in the state that all nodes share."""

import random
import shutil

from highway.alarms.silence.device_file import DEVICES, StoredDevices, write_devices
from highway.alarms.silence.device_store import DeviceStore
from highway.broker.devices import SAMPLES, Device
from highway.foundations.stored_keys import DEVICE_LIST
from tests.harness.broker_process import wait_until
from tests.harness.http import ask, request
from tests.harness.publisher import publish_all


def list_of(*names):
    devices = [Device(name, 1000) for name in names]
    for device in devices:
        device.intervals_ms = [60_000] * SAMPLES  # a node soon forgets an old topic that was used only once
    return StoredDevices(topics=devices)


def merged(store, *, of_all_nodes=True):
    return sorted(device.topic_name for part in store.new_parts(of_all_nodes=of_all_nodes) for device in part.topics)


def write(node, store, stored):
    assert node.complete(store.write(stored))
    node.settle()


def listed(node):
    wait_until(lambda: ask(node, "devices")["complete"])
    return sorted(row["topic"] for row in ask(node, "devices")["devices"])


def test_lists_that_nodes_store_at_once_all_count_until_one_replaces_them(nodes, tmp_path):
    one, two = nodes
    first, second = (DeviceStore(node.storage, lambda: tmp_path) for node in nodes)
    write(one, first, list_of(b"a"))
    write(two, second, list_of(b"b"))
    one.follow()
    assert merged(first, of_all_nodes=False) == []  # a node pays for its own sensors
    assert merged(first) == [b"b"]
    assert merged(first) == []

    write(two, second, list_of(b"b", b"c"))
    write(one, first, list_of(b"a", b"b"))
    two.close()
    one.follow()
    assert merged(first, of_all_nodes=False) == [b"b", b"c"]
    write(one, first, list_of(b"a", b"b", b"c"))
    assert merged(DeviceStore(one.storage, lambda: tmp_path)) == [b"a", b"b", b"c"]
    assert len(list(one.storage.meta.items(DEVICE_LIST))) == 2  # the topics, and which messages they cover


def test_long_client_ids_do_not_exceed_the_size_of_a_nats_message(node, tmp_path):
    count = node.storage.cluster.max_append_bytes // 30_000 + 1
    devices = [Device(b"%d" % number, 1000, random.Random(number).randbytes(30_000).hex()) for number in range(count)]
    write(node, DeviceStore(node.storage, lambda: tmp_path), StoredDevices(topics=devices))
    assert len(merged(DeviceStore(node.storage, lambda: tmp_path))) == count


def test_the_file_of_an_earlier_release_is_shared_once_and_brings_no_forgotten_sensor_back(new_node):
    one, late = new_node(), new_node()
    for node in one, late:
        node.data.mkdir(exist_ok=True)
        write_devices(node.data / DEVICES, list_of(b"plant/quiet", b"plant/removed"))
    one.start()
    publish_all(one.port, "plant/removed", [b"1"])
    forgotten = request(one.data / "admin.sock", "/api/v1/devices?topic=%2B/removed", method="DELETE")
    assert forgotten.json() == {"deleted": 1}
    one.stop()
    assert listed(late.start()) == ["plant/quiet"]

    shutil.rmtree(one.data)
    assert listed(one.start()) == ["plant/quiet"]
    publish_all(late.port, "plant/removed", [b"2"])
    wait_until(lambda: listed(one) == listed(late) == ["plant/quiet", "plant/removed"])
