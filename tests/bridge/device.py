"""A device that publishes at a gateway."""

from tests.bridge.conftest import Bridged


def publish(gateway: Bridged, *payloads: bytes) -> None:
    with gateway.process.client("device") as device:
        for payload in payloads:
            device.publish("plant/a", payload)
