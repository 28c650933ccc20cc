"""A small site for the dashboard's tests and screenshots, on a calm day or with one trouble of each kind."""

import contextlib
import json

from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.http import ask, request
from tests.harness.jobs import GROUP, crash, publish_jobs
from tests.harness.publisher import publish_all

COLD = {"temp": {"unit": "°C", "alarm": {"above": -15}}, "battery": {"unit": "V"}}
RULES = [
    {"allow": "publish", "topic": topic} for topic in ("cold/+", "yard/+", "jobs/#", "commands/#", "radio/events")
] + [{"allow": "subscribe", "topic": "#"}]


def site(directory, http, *, is_troubled):
    """Return the broker, not yet started."""
    silent_after = "1s" if is_troubled else "1h"
    topics = [
        {"topic": "cold/+", "log": "cold", "fields": COLD},
        {"topic": "yard/+", "log": "yard", "silent_after": silent_after, "fields": {"level": {"unit": "%"}}},
        {"topic": "jobs/#", "log": "jobs", "durability": "SAFE"},
        {"topic": "commands/#", "log": "commands"},
        {"topic": "radio/#", "log": "radio"},
    ]
    uplink = {"addresses": [f"127.0.0.1:{free_port()}"], "topics": [{"from": "cold/#"}]}
    return BrokerProcess(
        directory,
        topics=topics,
        http=http,
        auth={"anonymous": True, "acl": RULES},
        groups={"workers": {"topic": "jobs/#"}},
        bridges={"central": uplink} if is_troubled else {},
        sinks={"radio": {"topics": ["radio/events"], "unpack": {"to": "radio/station/{id}"}}},
    )


@contextlib.contextmanager
def calm_day(broker):
    """Publish readings, and keep a gateway, a subscriber and a worker connected."""
    with broker.client("gateway-north", username="north", keep_alive=0) as gateway:
        for name, temp in {"dairy": -19.5, "fish": -22.1, "meat": -20.4}.items():
            gateway.publish(f"cold/{name}", json.dumps({"temp": temp, "battery": 3.02}).encode())
        gateway.publish("yard/tank", b'{"level": 64}')
        gateway.publish("commands/mode", b"auto", retain=True)
        gateway.publish("radio/events", b'{"id": 7, "rain": 0.4}')
        with broker.client("control-room", clean=False, keep_alive=0) as reader:
            reader.subscribe(("cold/#", 0))
            yield gateway


@contextlib.contextmanager
def troubled_day(broker, valve="valve-3"):
    """Crash the broker, and then cause each trouble. `valve` is the id of the client that is stuck."""
    publish_all(broker.port, "cold/dairy", [b'{"temp": -19.1, "battery": 3.02}'])
    broker.kill()
    broker.start()
    with calm_day(broker) as gateway:
        for temp in (-3.0, -21.0):
            gateway.publish("cold/fish", json.dumps({"temp": temp, "battery": 2.96}).encode())
            wait_until(lambda temp=temp: len(ask(broker, "alarms?topic=cold/fish")["alarms"]) == (temp > -15))
        gateway.publish("cold/meat", b'{"temp": -8.3, "battery": 3.02}')
        gateway.publish("radio/events", b"not a reading")
        with broker.client("gateway-south", username="south") as denied:
            denied.publish("south/cold/box", b"1")
        for client, topic in (valve, "commands/valve"), ("pump-1", "commands/pump"):
            with broker.client(client, clean=False) as device:
                device.subscribe((topic, 1))
                device.disconnect()
        publish_all(broker.port, "commands/pump", [b"start"] * 40)
        publish_all(broker.port, "commands/valve", [b"firmware" * 100, b"open"])
        for _ in range(3):
            with broker.client(valve, clean=False) as device:
                device.read_packet()
        publish_jobs(broker, 12)
        crash(broker, 3, GROUP)
        request(broker.data / "admin.sock", "/api/v1/bans?kind=client&name=probe-9&reason=stolen", method="POST")
        with broker.connect() as banned:
            banned.send(packets.connect("probe-9"))
            banned.expect_closed()
        wait_until(lambda: ask(broker, "alarms")["total"] == 2)
        yield gateway
