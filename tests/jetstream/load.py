"""A publisher that goes on during outages of the servers, however fast or slow the machine is."""

from tests.harness.broker_process import ROOT, wait_until
from tests.harness.log_reader import read_log
from tests.harness.publisher import Publisher


def with_long_lease(directory):
    """Return the environment of a node that keeps its clients, also if a busy machine makes an election slow."""
    (directory / "sitecustomize.py").write_text("from highway.jetstream import nodes\nnodes.LEASE_S = 120.0\n")
    return {"PYTHONPATH": f"{directory}:{ROOT}"}


class Load:
    """Publishes on one connection until `check`."""

    def __init__(self, node):
        self._node = node
        self.sent = []
        self.publisher = Publisher(node.port, "plant/1", self, window=100)
        self.publisher.start()

    def add_sent(self, _topic, payload):
        self.sent.append(payload)
        return len(self.sent)

    def add_acked(self, _topic, _number):
        """Do nothing, because the publisher counts them."""

    def wait_for_more(self):
        """Wait until messages are acknowledged that aren't sent yet."""
        goal = len(self.sent) + 1000
        wait_until(lambda: self.publisher.acked >= goal or not self.publisher.is_alive())
        assert self.publisher.is_alive(), (self.publisher.error, self._node.stderr[-20:])

    def check(self):
        """Check that publishing goes on, and that each message is acknowledged, and stored once and in order."""
        self.wait_for_more()
        self.publisher.stop()
        assert self.publisher.acked == len(self.sent)
        assert [record.payload for record in read_log(self._node.port, "plant/#")] == self.sent
