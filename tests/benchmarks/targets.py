"""The performance targets: a ratio of medians in one run, or a figure of Highway alone."""

from collections.abc import Mapping
from typing import NamedTuple

from tests.benchmarks.rows import CHURN, FLEET, GATEWAYS, PACED, RETURN, TLS_WAKE, WAKE

__all__ = ["TARGETS", "Target", "ratio"]

RESUME = "resume, 100,000 missed, QoS {}"


class Target(NamedTuple):
    """The figure of Highway in `mode` against `peer` must be at least `wanted`, or at most if lower is better."""

    group: str
    row: str
    mode: str
    peer: str  # "" for a figure of Highway alone
    wanted: float
    at_most: bool = False
    quantity: str = "figure"  # a field of Sample
    peer_quantity: str = ""  # if it is not the same

    def __str__(self) -> str:
        against = f" / {self.peer}" if self.peer else ""
        quantity = "" if self.quantity == "figure" else f" ({self.quantity})"
        return f"{self.group}: {self.row}{quantity}, {self.mode}{against}"


_BASE = "QoS 1, 8 x window 100"
# mosquitto's processor time divided by Highway's.
_ECONOMY = {
    RETURN: 0.6,
    WAKE: 0.45,
    TLS_WAKE: 0.7,
    PACED: 0.4,
    CHURN: 0.6,
    "pairs": 0.85,
    "shared": 0.85,
    "broadcast": 0.85,
}
TARGETS = [
    *(
        Target(FLEET, row, "BALANCED", "mosquitto", 1 / economy, at_most=True, quantity="cpu_us")
        for row, economy in _ECONOMY.items()
    ),
    Target(FLEET, TLS_WAKE, "BALANCED", "mosquitto", 1, at_most=True, quantity="loop_cpu_us", peer_quantity="cpu_us"),
    Target(FLEET, CHURN, "BALANCED", "", 10, at_most=True, quantity="p99_ms"),
    Target("real traffic", GATEWAYS, "FAST", "mosquitto", 3),
    Target("real traffic", GATEWAYS, "SAFE", "mosquitto", 2),
    Target("real traffic", "8 gateways using an MQTT 5 user property", "FAST", "mosquitto", 2.5),
    Target("real traffic", "8 gateways, 10 subscribers", "FAST", "mosquitto", 8),
    Target("real traffic", "1,000 devices, one message in flight", "FAST", "mosquitto", 0.8),
    Target("real traffic", "8 devices, mixed message sizes", "FAST", "mosquitto", 4),
    *(
        Target("one topic a connection", _BASE, mode, "mosquitto", wanted)
        for mode, wanted in (("FAST", 6), ("BALANCED", 5), ("SAFE", 4))
    ),
    Target("one topic a connection", "QoS 1, 50 x window 20, 50 topics", "SAFE", "mosquitto", 3),
    Target("one topic a connection", "QoS 1, 200 x window 1", "SAFE", "mosquitto", 1),
    Target("one topic a connection", "QoS 1, 8 x window 1", "FAST", "mosquitto", 0.8),
    Target("one topic a connection", "QoS 0, 8 x window 100", "FAST", "mosquitto", 1.5),
    Target("fan-out of two topics", "2 to 10, QoS 0", "FAST", "mosquitto", 20),
    Target("fan-out of two topics", "2 to 100, QoS 0", "FAST", "mosquitto", 40),
    Target("latency, one in flight", "p50", "FAST", "mosquitto", 1.5, at_most=True),
    Target("catching up", RESUME.format(1), "FAST", "mosquitto", 3),
    Target("catching up", RESUME.format(0), "FAST", "mosquitto", 4),
    Target("one topic a connection", _BASE, "BALANCED", "nats", 2),
    Target("one topic a connection", _BASE, "SAFE", "nats always", 40),
    Target("fan-out of two topics", "2 to 10, QoS 0", "FAST", "nats", 1.5),
    Target("catching up", RESUME.format(1), "FAST", "nats", 1.1),
    *(
        Target(group, row, "SAFE" if group == "one topic a connection" else "FAST", peer, 10)
        for peer in ("RabbitMQ", "amqtt")
        for group, row in (
            ("one topic a connection", _BASE),
            ("fan-out of two topics", "2 to 10, QoS 0"),
            ("catching up", RESUME.format(1)),
        )
    ),
    Target("costs", "idle connection, KiB", "FAST", "", 10.24, at_most=True),
    Target("costs", "processor with all idle, %", "FAST", "", 1, at_most=True),
    Target("costs", "restart after kill -9, s", "SAFE", "", 5, at_most=True),
    Target("costs", "disk, bytes a message", "BALANCED", "", 30, at_most=True),
]


def ratio(figures: Mapping[str, float], mode: str, peer: str) -> float | None:
    """Return Highway's figure divided by the other one, or None if one is missing."""
    ours, theirs = figures.get(f"Highway {mode}"), figures.get(peer) if peer else 1.0
    return ours / theirs if ours is not None and theirs else None
