"""Deploy and kill real workers and their brokers while jobs come, and check that each acknowledged job gets done."""

import random
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import paho.mqtt.client as mqtt

from tests.harness.broker_process import wait_until
from tests.harness.timing import PATIENCE_S

SETTINGS = {
    "topics": [{"topic": "jobs/#", "log": "jobs", "durability": "SAFE"}],
    "groups": {"workers": {"topic": "jobs/#"}},
}
EVENTS = ("roll_out", "scale_to_zero", "kill_worker", "kill_broker", "kill_everything", "restart_broker")
JOBS = 150  # before and after each event; a worker needs 0.3 s for them
REPLICAS = 2
_WORKER = Path(__file__).with_name("paho_worker.py")


class _App:
    """Publishes jobs at one broker. paho repeats the unacknowledged ones when it has reconnected."""

    def __init__(self, port):
        self.acknowledged = set()  # packet ids
        self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2)
        self.client.on_publish = lambda _client, _data, packet_id, *_, to=self.acknowledged: to.add(packet_id)
        self.client.reconnect_delay_set(0.1, 0.5)
        self.client.connect("127.0.0.1", port)
        self.client.loop_start()

    def close(self):
        self.client.disconnect()
        self.client.loop_stop()


class JobLedger:
    """The brokers must be running with SETTINGS. They are one broker, or the nodes of a cluster."""

    def __init__(self, brokers, directory, seed):
        self._brokers = brokers
        self._random = random.Random(seed)
        self._file = directory / "done"
        self._file.touch()
        self._workers = []
        self._apps = []
        self._jobs = 0

    def run(self):
        """Go through all events in a random order, each while workers have unacknowledged jobs and more arrive."""
        events = list(EVENTS)
        self._random.shuffle(events)
        with ExitStack() as stack:
            stack.callback(self._end_workers, "kill")
            self._apps = [stack.enter_context(closing(_App(broker.port))) for broker in self._brokers]
            self._post()
            self._wait_until_stored()
            for event in events:
                while len(self._workers) < REPLICAS:
                    self._add_worker()
                self._post()
                self._wait_until_busy()
                self._post()
                getattr(self, event)()
                self._post()
                self._wait_until_stored()
            self._add_worker()
            try:
                wait_until(lambda: not self._missing(), every=0.1)
            except AssertionError:
                raise AssertionError(f"jobs are lost after {events}: {sorted(self._missing())}") from None

    def _post(self):
        for job in range(self._jobs, self._jobs + JOBS):
            self._random.choice(self._apps).client.publish(f"jobs/{job % 3}", b"%d" % job, qos=1)
        self._jobs += JOBS

    def _wait_until_stored(self):
        wait_until(lambda: sum(len(app.acknowledged) for app in self._apps) == self._jobs, what="all PUBACKs")

    def _wait_until_busy(self):
        size = self._file.stat().st_size
        wait_until(lambda: self._file.stat().st_size > size or not self._missing(), what="a finished job")

    def _missing(self):
        return set(range(self._jobs)).difference(map(int, self._file.read_bytes().split(b"\n")[:-1]))

    def _add_worker(self):
        port, version = self._random.choice(self._brokers).port, self._random.choice("45")
        self._workers.append(subprocess.Popen([sys.executable, "-P", _WORKER, str(port), version, self._file]))

    def _end_workers(self, how, count=None):
        """End the oldest workers with `terminate` or `kill`."""
        for worker in self._workers[:count]:
            getattr(worker, how)()
            worker.wait(PATIENCE_S)
            self._workers.remove(worker)

    # The events.

    def roll_out(self):
        for _ in range(REPLICAS):
            self._add_worker()
            self._end_workers("terminate", 1)

    def scale_to_zero(self):
        self._end_workers("terminate")

    def kill_worker(self):
        self._end_workers("kill", 1)

    def kill_broker(self):
        self._random.choice(self._brokers).restart()

    def restart_broker(self):
        broker = self._random.choice(self._brokers)
        assert broker.stop() == 0
        broker.start()

    def kill_everything(self):
        for broker in self._brokers:
            broker.kill()
        self._end_workers("kill")
        for broker in self._brokers:
            broker.start()
