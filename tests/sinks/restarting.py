"""A broker for sinks that run in the process of a test."""

from tests.broker.harness import BrokerHarness


class Restarting(BrokerHarness):
    """Each start begins a generation."""

    def start(self):
        super().start()
        self.advance(1)
        self.broker.core.generations.begin(self.broker.logs.removed.last_ms)
