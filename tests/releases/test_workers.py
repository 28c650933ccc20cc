"""Workers of a `$share` group that were written for 0.3.0 finish their jobs with the default configuration.

They speak MQTT 3.1.1, which has no way to ask for a window. Each relies on `limits.max_inflight` unacknowledged jobs.
"""

import queue
import threading
from contextlib import ExitStack, contextmanager

import paho.mqtt.client as mqtt
import pytest

from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.timing import PATIENCE_S

MAX_INFLIGHT = 1000
JOBS = 2 * MAX_INFLIGHT


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with BrokerProcess(tmp_path_factory.mktemp("workers")) as broker:
        yield broker


class Worker:
    """A paho client that holds its jobs until `finish` acknowledges them."""

    def __init__(self):
        self.jobs, self.done = queue.SimpleQueue(), []
        self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=mqtt.MQTTv311, manual_ack=True)
        self.client.on_message = lambda _client, _data, job: self.jobs.put(job)

    @contextmanager
    def joined(self, port, name):
        subscribed = threading.Event()
        self.client.on_subscribe = lambda *_: subscribed.set()
        self.client.connect("127.0.0.1", port)
        self.client.subscribe(f"$share/{name}/{name}", 1)
        self.client.loop_start()
        try:
            assert subscribed.wait(PATIENCE_S)
            yield self
        finally:
            self.client.disconnect()
            self.client.loop_stop()

    def take(self, count):
        return [self.jobs.get(timeout=PATIENCE_S) for _ in range(count)]

    def finish(self, jobs):
        for job in jobs:
            self.done.append(int(job.payload))
            self.client.ack(job.mid, job.qos)


def in_batches(worker, share):
    """Write 100 jobs at a time to a database."""
    for _ in range(share // 100):
        worker.finish(worker.take(100))


def on_a_timer(worker, share):
    """Acknowledge all jobs at each flush, as Telegraf does. Each flush must find a whole window, or the worker crawls."""
    for _ in range(share // MAX_INFLIGHT):
        wait_until(lambda: worker.jobs.qsize() == MAX_INFLIGHT, what="a whole window before the flush")
        worker.finish(worker.take(MAX_INFLIGHT))


def after_parallel_jobs(worker, share):
    """Run 500 long jobs at a time, which end in any order, and begin the next one when one has ended."""
    running = worker.take(500)
    for number in range(share - len(running)):
        worker.finish([running.pop(number * 7 % len(running))])
        running += worker.take(1)
    worker.finish(reversed(running))


@pytest.mark.sampled
@pytest.mark.parametrize("has_colleague", [False, True], ids=["alone", "beside a quick member"])
@pytest.mark.parametrize("work", [in_batches, on_a_timer, after_parallel_jobs])
def test_a_worker_finishes_its_share_of_the_jobs(broker, work, has_colleague):
    name = f"{work.__name__}-{has_colleague}"
    worker, quick = Worker(), Worker()
    quick.client.on_message = lambda _client, _data, job: quick.finish([job])
    with ExitStack() as stack, broker.client("source") as source:
        for member in [worker, quick] if has_colleague else [worker]:
            stack.enter_context(member.joined(broker.port, name))
        source.send(b"".join(packets.publish(name, b"%d" % job, qos=1, packet_id=job + 1) for job in range(JOBS)))
        work(worker, JOBS // 2 if has_colleague else JOBS)
        wait_until(lambda: len(worker.done) + len(quick.done) == JOBS)
    assert sorted(worker.done + quick.done) == list(range(JOBS))
