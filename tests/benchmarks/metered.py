"""Measure what a gateway's link carries in a month, beside a mosquitto bridge: `python -m tests.benchmarks.metered`.

Each bridge has TLS and an emulated link of its own, on which all IP packets of both directions are counted. All bridges
run at once and in real time: eight minutes to settle, and then ten that count. A run fails if too few messages arrive.
Each of Highway's bridges has its own gateway, because several bridges for one topic would add `highway-via` to its messages.
The gateways have the topic entries of docs/metered-links.md, and the bridge with both loads is the guide's own.
`--scale` shortens all times, and so changes how TCP fills its packets. It needs Linux, /dev/net/tun, `unshare` and `ip`.
"""

import argparse
import asyncio
import json
import random
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

import trustme
import yaml

from highway.cli.steps.load_generator import LoadError
from highway.config.files.units import parse_duration
from tests.benchmarks import peers
from tests.benchmarks.emulated_links import Link, Network, in_private_network
from tests.benchmarks.running import Running
from tests.harness import packets
from tests.harness.broker_process import ROOT, BrokerProcess, free_port, wait_until
from tests.harness.certificates import Certificate
from tests.harness.guides import blocks
from tests.harness.raw_client import RawClient

MONTH_S = 30 * 86_400
SETTLING_S = 490  # until the first round, which is incomplete, has ended even on the slowest bridge
COUNTED_S = 600  # a multiple of each interval
STEP_S = {"sensors": 3, "solar": 0.2}  # the time between two devices that publish
UNREAD_STEPS = 20  # acknowledgements are read this much later, so that a delayed one doesn't slow the load
TOPICS = {"sensors": 20, "solar": 50}
MESSAGES_PER_S = {"sensors": 20 / 60, "solar": 50, "one sensor": 1 / 60, "idle": 0}
FILTERS = {
    "sensors": "plant/hall/#",
    "solar": "plant/solar/#",
    "one sensor": "plant/hall/climate-00",
    "idle": "plant/door/#",
}
BOTH = "sensors and solar, as in the guide"

_, _BRIDGES, _ENTRIES = map(yaml.safe_load, blocks((ROOT / "docs" / "metered-links.md").read_text("utf-8"), "yaml"))
GUIDE_BRIDGE = _BRIDGES["bridges"]["central"]
GUIDE_ENTRIES = _ENTRIES["topics"]


class Setup(NamedTuple):
    load: str
    interval_s: int = 0
    send: str = "all"
    gateway: str = "Highway"
    centre: str = "Highway"

    @property
    def name(self):
        words = [self.load]
        if self.interval_s and self.load != BOTH:
            words.append(f"send_interval: {self.interval_s // 60}m, send: {self.send}")
        if self.centre != self.gateway:
            words.append(f"to {self.centre}")
        return ", ".join(words)

    @property
    def expected_messages(self):
        if self.load == BOTH:
            return Setup("sensors").expected_messages + Setup("solar", self.interval_s, "latest").expected_messages
        if self.send == "latest":
            return TOPICS[self.load] * COUNTED_S / self.interval_s
        return MESSAGES_PER_S[self.load] * COUNTED_S

    @property
    def loads(self):
        """The loads that its gateway gets."""
        return {BOTH: ["sensors", "solar"], "one sensor": ["sensors"], "idle": []}.get(self.load, [self.load])

    def items(self, site):
        """Return the `topics` of the bridge."""
        if self.load == BOTH:
            return json.loads(json.dumps(GUIDE_BRIDGE["topics"]).replace("site7", site))
        return [{"from": FILTERS[self.load], "to": f"{site}/%t", "send": self.send}, f'commands/# in 1 "" {site}/']


SETUPS = [
    setup
    for load in STEP_S
    for setup in (
        Setup(load, gateway="mosquitto", centre="mosquitto"),
        Setup(load),
        Setup(load, 60),
        Setup(load, 300),
        Setup(load, 300, "latest"),
        Setup(load, 300, centre="mosquitto"),
        Setup(load, 300, "latest", centre="mosquitto"),
    )
]
SETUPS += [Setup(BOTH, parse_duration(GUIDE_BRIDGE["send_interval"]) // 1000), Setup("one sensor"), Setup("idle")]


def sensor_messages(step):
    """Return the reading of one of 20 sensors: about 110 bytes of JSON."""
    number = step % 20
    noise = random.Random(step).gauss
    reading = {
        "time": 1_800_000_000 + 3 * step,
        "temperature": round(noise(15 + number / 2, 0.3), 2),
        "humidity": round(noise(40 + number, 1), 1),
        "pressure": round(noise(1013, 0.3), 1),
        "battery": 99 - number,
        "rssi": round(noise(-60 - number, 2)),
    }
    return {f"plant/hall/climate-{number:02}": reading}


def solar_messages(step):
    """Return the ten values of one of five devices. Half of the values change."""
    device = step % 5
    noise = random.Random(step).gauss
    means = {"dc/voltage": 13.2, "dc/current": 26.4, "dc/power": 348, "pv/voltage": 52.8, "pv/power": 366}
    values = {name: round(noise(mean + device, mean / 250), 2) for name, mean in means.items()}
    values |= {"charge": 87.5, "state": 3, "error": 0, "yield/total": 1204.3 + device, "relay/state": 0}
    return {f"plant/solar/c0619ab12345/charger/{device}/{name}": {"value": value} for name, value in values.items()}


def publish(load, ports, scale, has_ended):
    """Publish a load at each gateway, for the whole run."""
    messages_of = sensor_messages if load == "sensors" else solar_messages
    with ExitStack() as stack:
        clients = [stack.enter_context(RawClient(port)) for port in ports]
        for client in clients:
            client.login(load)
        started = time.monotonic()
        for step in range(int((SETTLING_S + COUNTED_S) / STEP_S[load])):
            if has_ended.wait(max(0, started + step * STEP_S[load] * scale - time.monotonic())):
                return
            encoded = [
                packets.publish(topic, json.dumps(value).encode(), qos=1, packet_id=number)
                for number, (topic, value) in enumerate(messages_of(step).items(), 10 * step + 1)
            ]
            for client in clients:
                client.send(b"".join(encoded))
                if step >= UNREAD_STEPS:
                    for _ in encoded:
                        client.read_packet()


class Sites:
    """A central broker of each kind, and a bridge for each setup."""

    def __init__(self, folder, stack, scale):
        self._folder = folder
        self._stack = stack
        self._scale = scale
        self._mosquitto = peers.program("mosquitto")
        usable = [setup for setup in SETUPS if self._mosquitto or setup.centre != "mosquitto"]
        self.setups = {f"site{number}": setup for number, setup in enumerate(usable)}
        self.network = Network()
        self.arrived = Counter()
        self._hosts = {
            site: self.network.add(Link(site, int(125_000 / scale), 0.1 * scale, 65_536)) for site in self.setups
        }
        self._tls_ports = {"Highway": free_port(), "mosquitto": free_port()}
        authority = trustme.CA()
        self._cafile = folder / "ca.pem"
        authority.cert_pem.write_to_path(self._cafile)
        self._certfile = Certificate(folder, "centre", authority.issue_cert(*self._hosts.values())).both

    def start(self):
        """Start all brokers, and return the loads of each gateway, by its port."""
        centres = [self._highway_centre()]
        loads = {}
        if self._mosquitto:
            tls = peers.MOSQUITTO_TLS.format(certificate=self._certfile)
            centres.append(self._start_mosquitto("mosquitto-centre", f"listener {self._tls_ports['mosquitto']}\n{tls}"))
            loads[self._mosquitto_gateway()] = list(STEP_S)
        own = {site: setup for site, setup in self.setups.items() if setup.gateway == "Highway"}
        loads |= {self._highway_gateway(site, setup): setup.loads for site, setup in own.items()}
        for port in centres:  # last, because a watcher gives up after a long silence
            self._watch(port)
        return loads

    def lacking(self):
        """Describe the sites of which too few messages have arrived."""
        return [
            f"{setup.gateway}, {setup.name}: only {self.arrived[site]:,} messages have arrived"
            for site, setup in self.setups.items()
            if self.arrived[site] < 0.95 * min(self._scale, 1) * setup.expected_messages
        ]

    def wait_for_messages(self):
        with suppress(AssertionError):
            wait_until(lambda: not self.lacking(), every=0.1)

    def _address(self, site):
        return f"{self._hosts[site]}:{self._tls_ports[self.setups[site].centre]}"

    def _new_highway(self, name, **settings):
        (self._folder / name).mkdir()
        return BrokerProcess(self._folder / name, **settings)

    def _highway_centre(self):
        centre = self._new_highway("centre")
        tls = {"certfile": str(self._certfile), "keyfile": str(self._certfile)}
        listeners = {
            "local": {"bind": "127.0.0.1", "port": centre.port},
            "tls": {"bind": "0.0.0.0", "port": self._tls_ports["Highway"], "tls": tls},
        }
        centre.write_config({"listeners": listeners, "auth": {"anonymous": True}, "insecure": True})
        return self._stack.enter_context(centre).port

    def _highway_gateway(self, site, setup):
        shipped = yaml.safe_load((ROOT / "config" / "gateway.yaml").read_text("utf-8"))
        entries = GUIDE_ENTRIES + shipped["topics"]
        bridge = {
            "addresses": [self._address(site)],
            "tls": {"cafile": str(self._cafile)},
            "client_id": site,
            "send_interval": f"{round(setup.interval_s * self._scale * 1000)}ms",
            "keepalive": GUIDE_BRIDGE["keepalive"] if setup.interval_s else "1m",
            "topics": setup.items(site),
        }
        gateway = self._new_highway(site, topics=entries, storage=shipped["storage"], bridges={site: bridge})
        return self._stack.enter_context(gateway).port

    def _mosquitto_gateway(self):
        bridges = [
            f"connection {site}\naddress {self._address(site)}\nbridge_cafile {self._cafile}\n"
            f'topic {FILTERS[setup.load]} out 1 "" {site}/\ntopic commands/# in 1 "" {site}/\n'
            for site, setup in self.setups.items()
            if setup.gateway == "mosquitto"
        ]
        return self._start_mosquitto("mosquitto-gateway", "".join(bridges))

    def _start_mosquitto(self, name, lines):
        """Start mosquitto without the TCP_NODELAY of the other benchmarks, which would cost it more packets."""

        def settings(_folder, port, _certificate):
            common = f"user root\nallow_anonymous true\nmax_queued_messages 1000000\nlistener {port} 127.0.0.1\n"
            return {"mosquitto.conf": common + lines}

        peer = replace(peers.mosquitto(self._mosquitto), settings=settings)
        return self._stack.enter_context(Running(peer, self._folder / name)).start().port

    def _watch(self, port):
        """Count each site's messages at a central broker, until that broker ends."""
        office = RawClient(port)
        office.login("office", keep_alive=0)
        office.subscribe(("#", 0))

        def count():
            with office, suppress(OSError):
                while packet := office.read_packet():
                    self.arrived[packets.parse_publish(*packet).topic.partition("/")[0]] += 1

        threading.Thread(target=count, daemon=True).start()


async def measure(scale):
    """Print the result of `megabytes` as JSON. The process must be in a private network namespace."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        sites = Sites(Path(folder), stack, scale)
        gateways = await asyncio.to_thread(sites.start)
        ports = {load: [port for port, wanted in gateways.items() if load in wanted] for load in STEP_S}
        has_ended = threading.Event()
        loads = asyncio.gather(*(asyncio.to_thread(publish, load, ports[load], scale, has_ended) for load in STEP_S))
        await asyncio.sleep(SETTLING_S * scale)
        sites.arrived.clear()
        sites.network.carried_bytes.clear()
        await asyncio.sleep(COUNTED_S * scale)
        if scale < 1:  # a busy machine can pause for longer than a shortened round
            await asyncio.to_thread(sites.wait_for_messages)
        assert not sites.lacking(), "; ".join(sites.lacking())
        figures = {}
        for site, setup in sites.setups.items():
            month_bytes = sites.network.carried_bytes[site] * MONTH_S / COUNTED_S
            figures.setdefault(setup.gateway, {})[setup.name] = round(month_bytes / 1e6, 1)
        has_ended.set()
        await loads
        await asyncio.to_thread(stack.close)  # the links must keep working, for the gateway's last round
    json.dump(figures, sys.stdout)


@cache
def megabytes(scale):
    """Return the MB a month by kind of gateway and name of the setup. Bytes hardly vary, so one run serves all callers."""
    program = f"import asyncio; from tests.benchmarks.metered import measure; asyncio.run(measure({scale}))"
    done = subprocess.run(in_private_network(program), cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        reason = done.stderr.strip().rpartition("\n")[2]
        raise LoadError(f"{reason}\n{done.stderr}")
    return json.loads(done.stdout)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--scale", type=float, default=1.0, help="all times, as a part of the real ones")
    for gateway, figures in megabytes(parser.parse_args().scale).items():
        for name, figure in figures.items():
            sys.stdout.write(f"{figure:>10,} MB  {gateway}: {name}\n")


if __name__ == "__main__":
    main()
