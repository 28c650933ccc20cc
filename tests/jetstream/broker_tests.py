"""Run the tests of the broker on a nats-server instead of a data directory:

    pytest -n0 -p tests.jetstream.broker_tests tests/broker

Tests that look inside the embedded engine fail, and those that set the clock back or store messages of different ages.
"""

import time

import pytest

from highway.broker import Broker
from highway.jetstream.log import StreamLog
from highway.storage.segment.records import JoinedBatch
from tests.broker.harness import HARNESSES, BrokerHarness
from tests.harness.authenticator import EveryoneAuthenticator
from tests.harness.clock import ManualClock
from tests.jetstream.harness import JetStreamHarness
from tests.jetstream.server import NatsServer

_servers = {}  # by data directory, so that a second harness on the same directory finds the messages


def _start(self):
    HARNESSES.append(self)
    if self.directory not in _servers:
        _servers[self.directory] = NatsServer()
    self.engine = JetStreamHarness(_servers[self.directory])
    self.engine.clock = self.clock
    self.storage = self.engine.open(self.logs)
    self.broker = Broker(self.settings, self.storage, self.scheduler, self.clock, EveryoneAuthenticator())
    self.settle()


def _settle(self):
    self.engine.settle()
    while self.scheduler.run():
        self.engine.settle()


def _restart(self):
    self.broker.close()
    self.scheduler.run()  # the real event loop runs while the engine closes
    self.engine.close()
    self.kill()


def _close(self):
    """Close the connection to the server, as the system does for a killed process."""
    if not self.engine.loop.is_closed():
        self.engine.end()


def _drain(log):
    """Join the messages in memory to one large batch, like those that are read from the server."""
    log._tail = [JoinedBatch(log._tail)]


def pytest_configure():
    """Replace the methods of the harness that know the engine, and begin at the time of the server."""
    BrokerHarness.start, BrokerHarness.settle, BrokerHarness.restart = _start, _settle, _restart
    BrokerHarness._close_descriptors = _close
    StreamLog.drain = _drain
    ManualClock.__init__.__defaults__ = (time.time_ns() // 1_000_000,)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown():
    """Stop the servers of a test after its fixtures."""
    result = yield
    while _servers:
        _servers.popitem()[1].end()
    return result
