"""Measure the peak memory of `config/gateway.yaml` on a hard day: `python -m tests.benchmarks.gateway_day`.

The central broker is down while readings and retained camera images arrive, and while a fleet gets its firmware. The
gateway is killed before any device has read the firmware. Then the devices return, and the gateway uploads everything.
The benchmark fails if a message is lost.
"""

import os
import re
import select
import tempfile
import zlib
from pathlib import Path

import yaml

from tests.benchmarks.replay import say
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.raw_client import RawClient

CONFIGURATION = Path(__file__).parents[2] / "config" / "gateway.yaml"
ROUNDS, READINGS_PER_ROUND = 10, 20_000
CAMERAS, IMAGE_BYTES = 16, 500_000
DEVICES, FIRMWARE = 300, os.urandom(1_000_000)


def gateway_for(centre, directory):
    """Return the shipped configuration, with only its addresses and TLS changed."""
    gateway = BrokerProcess(directory)
    settings = yaml.safe_load(CONFIGURATION.read_text())
    settings["data_dir"] = str(gateway.data)
    settings["listeners"]["plant"]["port"] = gateway.port
    settings["bridges"]["central"]["addresses"] = [f"127.0.0.1:{centre.port}"]
    del settings["bridges"]["central"]["tls"]
    gateway.write_config(settings)
    return gateway


def report(gateway, step):
    status = Path(f"/proc/{gateway.process.pid}/status").read_text()
    peak_kib = int(re.search(r"VmHWM:\s+(\d+)", status)[1])
    say(f"{step}: peak of {peak_kib / 1024:.0f} MiB")


def publish_during_outage(gateway):
    """Return the checksums of the published payloads."""
    sent = []
    with gateway.client("plant") as plant:
        for _ in range(ROUNDS):
            readings = [b'{"number": %d, "temperature": 21.5}' % (len(sent) + at) for at in range(READINGS_PER_ROUND)]
            plant.send(b"".join(packets.publish(f"plant/{at % DEVICES}", one) for at, one in enumerate(readings)))
            images = [os.urandom(IMAGE_BYTES) for _ in range(CAMERAS)]
            for camera, image in enumerate(images):
                plant.publish(f"plant/camera/{camera}", image, retain=True)
            sent += map(zlib.crc32, readings + images)
    return sent


def connect_devices(gateway):
    devices = [RawClient(gateway.port, receive_buffer=32_768) for _ in range(DEVICES)]
    for number, device in enumerate(devices):
        if not device.login(f"device-{number}", clean=False, keep_alive=0):
            device.subscribe(("commands/firmware", 1))
    return devices


def wait_until_all_are_receiving(devices):
    for device in devices:
        assert select.select([device.socket], [], [], device.timeout)[0]


def main():
    with tempfile.TemporaryDirectory() as first, tempfile.TemporaryDirectory() as second:
        centre = BrokerProcess(Path(first))
        with centre, centre.client("office", clean=False) as office:
            office.subscribe(("site7/plant/#", 1))
        with gateway_for(centre, Path(second)) as gateway:
            report(gateway, "start")
            sent = publish_during_outage(gateway)
            report(gateway, "outage")
            devices = connect_devices(gateway)
            gateway.client("service").publish("commands/firmware", FIRMWARE)
            wait_until_all_are_receiving(devices)
            report(gateway, "firmware")
            gateway.kill()
            gateway.start()
            report(gateway, "start after the kill")
            devices = connect_devices(gateway)
            wait_until_all_are_receiving(devices)
            with centre, centre.client("office", clean=False, keep_alive=0) as office:
                assert [zlib.crc32(office.message().payload) for _ in sent] == sent
            assert all(device.message().payload == FIRMWARE for device in devices)
            report(gateway, f"upload of {len(sent):,} messages, and firmware for {DEVICES} devices")


if __name__ == "__main__":
    main()
