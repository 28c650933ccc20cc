"""An upgrade deletes nothing from the full stores of 0.11.0, and the last release finds all that is stored then."""

import random

import pytest

from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request

QUICK = {"reaper_interval": "1s", "checkpoint_interval": "1s"}
CANARY = {"topic": "canary", "log": "canary", "retention_bytes": "64KiB", "segment_bytes": "64KiB"}


@pytest.fixture(scope="module")
def release(released):
    return released("0.11.0")


def api(broker, path):
    return request(broker.data / "admin.sock", f"/api/v1/{path}").json()


def miss(broker, name, count, size):
    """Publish messages for a new offline session, and return them."""
    with broker.client(name, clean=False) as sleeper:
        sleeper.subscribe((f"plant/{name}", 1))
        sleeper.disconnect()
    payloads = [random.Random(f"{name} {number}").randbytes(size) for number in range(count)]
    with broker.client("office") as office:
        office.send(b"".join(packets.publish(f"plant/{name}", one, qos=1, packet_id=1) for one in payloads))
        for _ in payloads:
            office.expect(0x40)
    return payloads


def flood(broker, log, topic):
    """Publish until retention has deleted all that a log has now."""
    end = api(broker, f"logs/{log}")["log_end_offset"]
    with broker.client("camera") as camera:

        def is_deleted():
            camera.publish(topic, random.Random(0).randbytes(200_000))
            return api(broker, f"logs/{log}")["log_start_offset"] > end

        wait_until(is_deleted, every=0.1)


def received(broker, name, count):
    with broker.client(name, clean=False) as sleeper:
        return [message.payload for message in sleeper.messages(count)]


@pytest.mark.sampled
@pytest.mark.parametrize("stop", ["stop", "kill"])
@pytest.mark.parametrize(("limit", "size"), [("64KiB", 1700), ("1MiB", 27_000)])
def test_a_log_at_five_times_its_limit_keeps_every_message(tmp_path, release, stop, limit, size):
    topics = [{"topic": "plant/#", "log": "plant", "retention_bytes": limit}, CANARY]
    broker = BrokerProcess(tmp_path, topics=topics, storage=QUICK)
    current, broker.program = broker.program, release
    with broker:
        payloads = miss(broker, "archive", 200, size)
        flood(broker, "canary", "canary")
        getattr(broker, stop)()
        broker.program = current
        flood(broker.start(), "canary", "canary")
        assert api(broker, "logs/plant")["log_start_offset"] == 0
        assert received(broker, "archive", 200) == payloads


@pytest.mark.weekly
def test_a_full_store_of_copies_survives_the_upgrade_and_the_rollback(tmp_path, release, last_release):
    topics = [{"topic": "plant/#", "log": "plant", "retention_bytes": "1MiB", "segment_bytes": "128KiB"}]
    broker = BrokerProcess(tmp_path, topics=topics, storage=QUICK)
    current, broker.program = broker.program, release
    with broker:
        missed = {"long": miss(broker, "long", 1100, 10)}
        missed |= {f"pump{number}": miss(broker, f"pump{number}", 10, 100_000) for number in range(36)}
        flood(broker, "plant", "plant/camera")
        kept = {name: api(broker, f"sessions/{name}")["lag"] for name in missed} | {"long": 1000}
        assert 330 <= sum(kept.values()) - 1000 < 360, "the store is full"
        broker.stop()

        broker.program = current
        flood(broker.start(), "plant", "plant/camera")
        for name, payloads in missed.items():
            assert received(broker, name, kept[name]) == payloads[: kept[name]]
        payloads = miss(broker, "later", 1100, 10)
        flood(broker, "plant", "plant/camera")
        broker.stop()

        broker.program = last_release
        assert received(broker.start(), "later", 1000) == payloads[:1000]
    assert broker.lines("ERROR") == []
