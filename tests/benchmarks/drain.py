"""Measure a gateway that sends a backlog to another Highway: `python -m tests.benchmarks.drain [MESSAGES]`.

500 devices publish to a gateway while its bridge is paused. Then the bridge sends everything, while new messages are
published, which `live_first` sends before the older ones.
"""

import sys
import tempfile
import time
from pathlib import Path

from tests.benchmarks.replay import cpu_seconds, say
from tests.benchmarks.replay_load import Feeder, Probe
from tests.bridge.conftest import Bridged
from tests.harness.broker_process import BrokerProcess
from tests.harness.log_reader import log_range

__all__ = ["drain"]

DEVICES = [f"highway/{number:03}/readings" for number in range(500)]
TOPICS = [{"topic": "highway/#", "log": "readings"}]


def drain(directory: Path, messages: int) -> dict[str, float]:
    """Return the rate, the processor time of both brokers for each message, and the delay of new messages."""
    (directory / "central").mkdir()
    central = BrokerProcess(directory / "central", topics=TOPICS)
    gateway = Bridged(directory / "gateway", central.port, topics=[{"from": "highway/#", "to": "%t"}], live_first=True)
    gateway.process.write_config({"topics": TOPICS, "bridges": {"up": gateway.bridge}})
    with central, gateway.process:
        gateway.command("pause", "up")
        gateway.wait_for(lambda status: status["state"] == "paused")
        feeder = Feeder(gateway.process.port)
        feeder.publish_to_each(DEVICES, messages // len(DEVICES))
        feeder.close()
        time.sleep(2)  # the last messages are written to segments
        before = [cpu_seconds(broker) for broker in (gateway.process, central)]
        gateway.command("resume", "up")
        started = time.perf_counter()
        gateway.wait_for(lambda status: status["state"] == "connected")
        with Probe(gateway.process.port, 10, subscriber_port=central.port) as probe:
            while gateway.status()["acknowledged"] < messages:
                time.sleep(0.5)  # each answer takes processor time
            seconds = time.perf_counter() - started
        used = [cpu_seconds(broker) for broker in (gateway.process, central)]
        gateway.wait_until_sent()
        assert log_range(central.port, DEVICES[0])["high_watermark"] == messages + len(probe.latencies_ms)
    each = [(after - start) / messages * 1e6 for start, after in zip(before, used, strict=True)]
    return {
        "rate": round(messages / seconds),
        "gateway_cpu_us_each": round(each[0], 2),
        "central_cpu_us_each": round(each[1], 2),
        "live_p99_ms": round(probe.quantile(0.99), 1),
        "live_max_ms": round(probe.latencies_ms[-1], 1),
    }


def main() -> None:
    messages = int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000
    with tempfile.TemporaryDirectory() as directory:
        say(str(drain(Path(directory), messages)))


if __name__ == "__main__":
    main()
