"""Measure sensors that return to a backlog over slow links: `python -m tests.benchmarks.slow_links`.

While a sensor receives its backlog, it publishes readings, one at a time. The run fails if a connection breaks, or if a
message is missing, repeated or out of order. It needs Linux, /dev/net/tun, `unshare` and `ip`.
"""

import asyncio
import os
import tempfile
import time
from pathlib import Path

from tests.benchmarks.emulated_links import Link, Network, in_private_network
from tests.benchmarks.fleet_clients import Clients
from tests.benchmarks.replay import say
from tests.benchmarks.report import markdown_table
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.raw_client import PUBACK, RawClient

BACKLOG_MESSAGES = {
    Link("1 Mbit/s", bytes_per_s=125_000, round_trip_s=0.1, queue_bytes=65_536): 10_000,
    Link("64 kbit/s", bytes_per_s=8_000, round_trip_s=0.6, queue_bytes=16_384): 3_000,
    Link("20 kbit/s", bytes_per_s=2_500, round_trip_s=2, queue_bytes=16_384): 1_000,
}
HEADINGS = ["link", "round trip", "messages", "duration", "link usage", "first PUBACK", "slowest later PUBACK"]


class Sensor:
    """A persistent session behind one link."""

    def __init__(self, name: str, link: Link) -> None:
        self.name = name
        self.link = link
        self.topic = f"commands/{name}"
        self.backlog = [b"%110d" % number for number in range(BACKLOG_MESSAGES[link])]

    def store_backlog(self, broker: BrokerProcess) -> None:
        """Create the session and publish the commands that it misses, over loopback."""
        session = broker.client(self.name, clean=False)
        session.subscribe((self.topic, 1))
        session.disconnect()
        with Clients(broker.port) as clients:
            clients.connect("office").publish_all([(self.topic, payload) for payload in self.backlog])

    def receive_backlog(self, address: str, port: int) -> list[str]:
        """Reconnect over the slow link, and return this sensor's row of the table."""
        reading = packets.publish(f"readings/{self.name}", b"21.5", qos=1, packet_id=1)
        received: list[bytes] = []
        puback_waits_s: list[float] = []
        with RawClient(port, host=address) as client:
            client.login(self.name, clean=False)
            connected_at = last_message_at = time.monotonic()
            while len(received) < len(self.backlog):
                published_at = time.monotonic()
                assert published_at - last_message_at < client.timeout, f"{self.link.name}: messages are missing"
                client.send(reading)
                while (packet := client.read_packet()) and packet[0] != PUBACK:
                    message = packets.parse_publish(*packet)
                    client.send(packets.ack(PUBACK, message.packet_id))
                    received.append(message.payload)
                    last_message_at = time.monotonic()
                assert packet, f"{self.link.name}: the broker closed the connection"
                puback_waits_s.append(time.monotonic() - published_at)
        assert received == self.backlog, f"{self.link.name}: messages are repeated or out of order"
        return self._row(last_message_at - connected_at, puback_waits_s)

    def _row(self, seconds: float, puback_waits_s: list[float]) -> list[str]:
        size = sum(len(packets.publish(self.topic, payload, qos=1, packet_id=1)) for payload in self.backlog)
        first, *later = puback_waits_s
        return [
            self.link.name,
            f"{self.link.round_trip_s:g} s",
            f"{len(self.backlog):,}",
            f"{seconds:.0f} s",
            f"{size / seconds / self.link.bytes_per_s:.0%}",
            f"{first:.1f} s",
            f"{max(later):.1f} s" if later else "",
        ]


async def measure() -> None:
    """Run all sensors at once, and print the table. The process must be in a private network namespace."""
    network = Network()
    sensors = [Sensor(f"s{number}", link) for number, link in enumerate(BACKLOG_MESSAGES)]
    with tempfile.TemporaryDirectory() as directory:
        broker = BrokerProcess(Path(directory))
        listeners = {"local": {"bind": "0.0.0.0", "port": broker.port}}
        broker.write_config({"listeners": listeners, "auth": {"anonymous": True}, "insecure": True})
        with broker:
            for sensor in sensors:
                sensor.store_backlog(broker)
            runs = [asyncio.to_thread(one.receive_backlog, network.add(one.link), broker.port) for one in sensors]
            rows = await asyncio.gather(*runs)
    say("\n".join(markdown_table(HEADINGS, rows)))


def main() -> None:
    """Replace this process with one that runs `measure` in a private network namespace."""
    program = "import asyncio; from tests.benchmarks.slow_links import measure; asyncio.run(measure())"
    os.execvp("unshare", in_private_network(program))


if __name__ == "__main__":
    main()
