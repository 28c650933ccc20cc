"""A site between third-party brokers."""

from highway.broker.extensions.bridge_properties import Trail
from highway.broker.extensions.via import ThirdParty, Via
from highway.mqtt import V5, encode_publish
from tests.bridge.peers import running
from tests.harness import packets5
from tests.harness.broker_process import free_port, wait_until
from tests.harness.raw_client import RawClient
from tests.harness.raw_client5 import RawClient5


class Relay:
    """The site's bridge `plant` fetches from one mosquitto, and its bridge `cloud` sends to another."""

    def __init__(self, site, *, is_node=False, **cloud):
        self._site, self.ports = site, {}
        for name in "plant", "cloud":
            (site.folder / name).mkdir()
            self.ports[name] = free_port()
            site.enter_context(running("mosquitto", site.folder / name, self.ports[name]))
        with RawClient.connected(self.ports["plant"], "sensor") as sensor:
            sensor.publish("ready", b"1", retain=True)
        (site.start_as_node if is_node else site.start)(bridges=self._bridges(cloud))
        wait_until(lambda: site.call(lambda: site.core.retained.get(b"ready")), what="the subscriptions")
        site.wait_for_counter("cloud", "state", "connected")

    def _bridges(self, cloud, plant=()):
        return {
            "plant": {"addresses": [self._address("plant")], "topics": ["meter/+ in 1", "ready in 1"], **dict(plant)},
            "cloud": {"addresses": [self._address("cloud")], "topics": ["meter/+ out 1"], **cloud},
        }

    def _address(self, name):
        return f"127.0.0.1:{self.ports[name]}"

    def reload(self, plant=(), **cloud):
        self._site.write(storage=self._site.config["storage"], bridges=self._bridges(cloud, plant))
        self._site.command("reload")
        self._site.wait_for_counter("cloud", "state", "connected")

    def measure(self, *payloads):
        with RawClient.connected(self.ports["plant"], "sensor") as sensor:
            for payload in payloads:
                sensor.publish("meter/1", payload)


def third_party_bridge(port):
    """Return a client that fetches the meters as mosquitto's MQTT 5 bridge does."""
    client = RawClient5.connected(port, "mosquitto", will=("$SYS/broker/connection/mosquitto/state", b"0", 1, True))
    client.subscribe(("meter/+", packets5.option(1, no_local=True, retain_as_published=True)))
    return client


def send_relayed(port):
    """Send a third party's message as a gateway does whose bridges have no `max_hops`."""
    trail = Trail(2, 1_800_000_000_000, via=Via(("0123abcd",), third_party=ThirdParty.RELAYED))
    with RawClient5.connected(port, "gateway", user_property=[("bridge", "2"), ("bridge", "3")]) as gateway:
        gateway.send(encode_publish(V5, b"meter/1", b"1", properties=trail.encode()))
