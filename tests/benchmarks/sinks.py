"""Measure a `kafka` sink beside an `http` sink as each drains a backlog: `python -m tests.benchmarks.sinks [MESSAGES]`.

500 devices publish while the sink is paused. The broker then restarts, so that its peak memory is that of the draining
alone. Each sink drains MESSAGES (100,000 by default), and ten times as many. The targets run in this process: a web server
that discards what it gets, and librdkafka's mock cluster or the Kafka that HIGHWAY_TEST_KAFKA names.
"""

import sys
import tempfile
import time
from collections import deque
from contextlib import closing
from pathlib import Path

from tests.benchmarks.peaks import broker_peak_mib
from tests.benchmarks.replay import cpu_seconds, say
from tests.benchmarks.replay_load import Feeder
from tests.bridge.conftest import Forwarding
from tests.sinks.kafka.clusters import new_cluster
from tests.sinks.servers import WebServer

DEVICES = [f"highway/{number:03}/readings" for number in range(500)]
TOPICS = [{"topic": "highway/#", "log": "readings"}]
KAFKA_TOPIC = "highway-benchmark"


def drain(directory, target, messages):
    """Return the rate in messages per second, the broker's CPU time for each in µs, and its peak memory in MiB."""
    sink = Forwarding(directory, topics=TOPICS, sinks={"up": {"topics": ["highway/#"], **target}})
    with sink.process as broker:
        sink.command("pause", "up")
        sink.wait_for(lambda status: status["state"] == "paused")
        with closing(Feeder(broker.port)) as feeder:
            feeder.publish_to_each(DEVICES, messages // len(DEVICES))
        broker.stop()
        broker.start()
        sink.command("resume", "up")
        sink.wait_until_connected()  # importing a library is no part of the rate
        before = sink.status()["acknowledged"]
        started_s, used_s = time.perf_counter(), cpu_seconds(broker)
        status = sink.wait_until_sent(timeout=3600)
        seconds, used_s = time.perf_counter() - started_s, cpu_seconds(broker) - used_s
        assert (status["acknowledged"], status["skipped"]) == (messages, 0)
        measured = max(1, messages - before)
        return measured / seconds, used_s / measured * 1e6, broker_peak_mib(broker)


def compare(directory, backlogs):
    """Yield the kind of sink, the backlog and the results of `drain`."""
    with WebServer() as web, closing(new_cluster()) as cluster:
        web.requests = web.taken = deque(maxlen=0)
        cluster.create_topic(KAFKA_TOPIC)
        targets = {"http": {"url": web.url}, "kafka": {"servers": cluster.servers, "topic": KAFKA_TOPIC}}
        for messages in backlogs:
            for kind, section in targets.items():
                yield kind, messages, *drain(directory / f"{kind}-{messages}", {kind: section}, messages)


def main():
    messages = int(sys.argv[1]) if len(sys.argv) > 1 else 100_000
    say(f"{'sink':6}{'backlog':>12}{'messages/s':>12}{'CPU µs each':>13}{'peak MiB':>10}")
    with tempfile.TemporaryDirectory() as directory:
        for kind, backlog, rate, cpu_us, peak_mib in compare(Path(directory), (messages, 10 * messages)):
            say(f"{kind:6}{backlog:12,}{rate:12,.0f}{cpu_us:13.1f}{peak_mib:10.0f}")


if __name__ == "__main__":
    main()
