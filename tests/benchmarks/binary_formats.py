"""Measure the binary formats of `unpack`: `python -m tests.benchmarks.binary_formats [READINGS]`.

The first table compares a reading's CPU time with JSON's. The second has the time and the memory that refusing a payload
takes. The exit code is 1 if a figure exceeds its limit.
"""

import gc
import json
import multiprocessing
import random
import resource
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import cbor2
import msgpack
import psutil

from highway.cli.steps.load_generator import LoadClient, all_connected
from highway.config.forwarders.unpack_descriptors import message_class_of
from highway.server.garbage_collector import YOUNG_OBJECTS
from tests.benchmarks.replay import say
from tests.benchmarks.replay_load import connect
from tests.benchmarks.running import cpu_seconds_of
from tests.fuzz.binary_payloads import decoder_of, excessive_payloads, unpack_with
from tests.harness import packets
from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.harness.protobuf_types import descriptor_set, protobuf_section

__all__ = ["cost_of_readings", "cost_of_refusals"]

MAX_RATIO = 1.5
MAX_REFUSAL_MS = 50
MEMORY_CAP_BYTES = 64 * 1024 * 1024
FORMATS = ("json", "cbor", "msgpack", "protobuf")
ROUNDS = 15  # the formats take turns, and the median counts, so that other programs affect all formats alike
SENSORS = 1000


class Load(NamedTuple):
    """How the readings arrive. The less it costs to receive a reading, the more its decoding counts."""

    connections: int
    in_flight: int  # messages of each connection, each on its own topic
    per_message: int  # readings


LOADS = {
    "devices": Load(200, 1, 1),
    "gateway": Load(1, 1000, 1),
    "batches of 20": Load(1, 100, 20),
    "batches of 500": Load(1, 10, 500),
}

_PUBACK_BYTES = 4
_READING = ["string id", "uint32 ts", "float temp", "float humidity", "uint32 battery", "bool ok"]
_TYPES = {"Batch": ["repeated Reading vals"], "Reading": _READING}


def _readings(count: int) -> list[dict]:
    rng = random.Random(0)
    return [
        {
            "id": f"sensor-{number % SENSORS}",
            "ts": 1_797_570_000 + number,
            "temp": rng.randint(-2000, 4000) / 100,
            "humidity": rng.randint(200, 900) / 10,
            "battery": rng.randint(2800, 3600),
            "ok": True,
        }
        for number in range(count)
    ]


def _encoded(name: str, contents: list[dict], type_name: str) -> list[bytes]:
    """Encode with 32-bit floats, as devices do. They cost more than 64-bit floats, because the sink shortens them."""
    if name == "json":
        return [json.dumps(content, separators=(",", ":")).encode() for content in contents]
    if name == "protobuf":
        message_class = message_class_of(protobuf_section({type_name: _TYPES[type_name]} | _TYPES))
        return [message_class(**content).SerializeToString() for content in contents]
    packed = [msgpack.packb(content, use_single_float=True) for content in contents]
    return packed if name == "msgpack" else [cbor2.dumps(msgpack.unpackb(one), canonical=True) for one in packed]


def _publish(clients: list[LoadClient], in_flight: int, name: str, payloads: list[bytes]) -> None:
    windows = [payloads[start : start + in_flight] for start in range(0, len(payloads), in_flight)]
    for first in range(0, len(windows), len(clients)):
        senders = list(zip(clients, windows[first : first + len(clients)], strict=False))
        for client, window in senders:
            encoded = (
                packets.publish(f"in/{name}/{client.client_id}-{number}", payload, qos=1, packet_id=number)
                for number, payload in enumerate(window, 1)
            )
            client.socket.sendall(b"".join(encoded))
        for client, window in senders:
            client.take(_PUBACK_BYTES * len(window))


def _cpu_seconds(broker: SiteBroker, publish: Callable[..., None], name: str, payloads: list[bytes]) -> float:
    """Return the broker's CPU time from receiving the messages to storing their readings."""
    expected = ask(broker, f"bridges/{name}")["acknowledged"] + len(payloads)
    before = cpu_seconds_of(broker.process.pid)
    publish(name, payloads)
    wait_until(lambda: ask(broker, f"bridges/{name}")["acknowledged"] == expected, every=0.2)
    used = cpu_seconds_of(broker.process.pid) - before
    assert not ask(broker, f"bridges/{name}")["unconverted"]
    return used


def cost_of_readings(directory: Path, count: int, load: Load, rounds: int = ROUNDS) -> dict[str, float]:
    """Return the broker's CPU time for a reading in µs, by format."""
    contents, type_name, keys = _readings(count), "Reading", {"to": "out/{id}"}
    if (per_message := load.per_message) > 1:
        contents = [{"vals": contents[start : start + per_message]} for start in range(0, count, per_message)]
        type_name, keys = "Batch", keys | {"each": "vals"}
    payloads = {name: _encoded(name, contents, type_name) for name in FORMATS}
    (directory / "farm.desc").write_bytes(descriptor_set(_TYPES))
    sinks = {name: {"topics": [f"in/{name}/+"], "unpack": keys | {"format": name}} for name in FORMATS}
    sinks["protobuf"]["unpack"] |= {"descriptors": "farm.desc", "message": f"farm.{type_name}"}
    topics = [{"topic": "in/#", "log": "in"}, {"topic": "out/#", "log": "out"}]
    with (
        SiteBroker(directory, topics=topics, sinks=sinks) as broker,
        all_connected(lambda number: connect(broker.port, f"d{number}"), load.connections) as clients,
    ):
        publish = partial(_publish, clients, load.in_flight)
        wait_until(lambda: all(ask(broker, f"bridges/{name}")["state"] == "connected" for name in FORMATS))
        used = [{name: _cpu_seconds(broker, publish, name, payloads[name]) for name in FORMATS} for _ in range(rounds)]
    return {name: median(one[name] for one in used) / count * 1e6 for name in FORMATS}


def _time_refusals(rounds: int) -> dict[tuple[str, str], float]:
    payloads = excessive_payloads()
    decoders = {name: decoder_of(name) for name, _ in payloads}
    gc.set_threshold(YOUNG_OBJECTS, 0, 2**31 - 1)  # as in `highway serve`
    cap = psutil.Process().memory_info().vms + MEMORY_CAP_BYTES
    resource.setrlimit(resource.RLIMIT_AS, (cap, cap))
    found = {}
    for (name, what), (payload, reason) in payloads.items():
        times_ms = []
        for _ in range(rounds):
            started = time.process_time()
            unpacked = unpack_with(decoders[name], payload)
            times_ms.append((time.process_time() - started) * 1000)
            assert reason in unpacked.reason, (name, what, unpacked.reason)
        found[name, what] = median(times_ms)
    return found


def cost_of_refusals(rounds: int = ROUNDS) -> dict[tuple[str, str], float]:
    """Return the CPU time of each refusal in ms. Raises MemoryError if one needs more than MEMORY_CAP_BYTES."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(_time_refusals, (rounds,))


def main() -> int:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 20_000
    ratios = []
    for title, load in LOADS.items():
        with tempfile.TemporaryDirectory() as directory:
            costs = cost_of_readings(Path(directory), count, load)
        ratios += [cost / costs["json"] for cost in costs.values()]
        cells = (f"{name} {cost:.1f} µs ({cost / costs['json']:.2f})" for name, cost in costs.items())
        say(f"{title:>14}: {', '.join(cells)}")
    refusals = cost_of_refusals()
    for (name, what), time_ms in refusals.items():
        say(f"{time_ms:5.1f} ms  {name}: {what}")
    say(f"highest ratio: {max(ratios):.2f} (limit {MAX_RATIO})")
    say(f"slowest refusal: {max(refusals.values()):.0f} ms (limit {MAX_REFUSAL_MS}), in {MEMORY_CAP_BYTES >> 20} MiB")
    return int(max(ratios) > MAX_RATIO or max(refusals.values()) > MAX_REFUSAL_MS)


if __name__ == "__main__":
    sys.exit(main())
