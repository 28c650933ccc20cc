"""A site whose log `other` has a built-in size limit of 1 MiB."""

from itertools import cycle
from random import Random

from highway.config.topics import other_log
from highway.storage.settings import MIB
from tests.harness.broker_process import wait_until
from tests.harness.raw_client import RawClient

IMAGE_BYTES = 16_000


def shrink_other(site):
    """Call it before the start."""
    for limits in other_log._BUILT_IN, other_log._LIMITS:
        site.monkeypatch.setitem(limits, "retention_bytes", MIB)
    site.monkeypatch.setattr("highway.server.health.findings.MEASURE_S", 0.05)


def send_images(site, *topics, count=100):
    """Publish incompressible messages on the topics in turn, and between them more but smaller ones on `door/1`."""
    random = Random(0)
    with RawClient.connected(site.running.port, "camera") as camera:
        for _, topic in zip(range(count), cycle(topics)):
            camera.publish("door/1", b"open", qos=0)
            camera.publish("door/1", b"closed", qos=0)
            camera.publish(topic, random.randbytes(IMAGE_BYTES), qos=1)
    if not site.core.storage.is_shared:
        log = site.core.storage.logs["other"]
        site.call(log.drain)
        wait_until(lambda: not log.journal_bytes)


def overfill_other(site, *topics):
    send_images(site, *topics)
    wait_until(lambda: site.core.storage.logs["other"].log_start_offset, what="a deletion")
