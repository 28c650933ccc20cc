"""The tests of a module share one running broker. Tests that kill their broker use `own_broker`."""

from collections.abc import Iterator

import pytest

from tests.harness.broker_process import BrokerProcess
from tests.harness.closing import _clients_are_closed  # noqa: F401  a fixture

# One log for each durability mode, and `highway/#` as in the documentation.
TOPICS = [
    {"topic": "safe/#", "log": "safe", "durability": "SAFE"},
    {"topic": "balanced/#", "log": "balanced", "durability": "BALANCED"},
    {"topic": "fast/#", "log": "fast", "durability": "FAST"},
    {"topic": "highway/+/telemetry", "log": "telemetry", "durability": "BALANCED"},
    {"topic": "highway/+/control", "log": "control", "durability": "SAFE"},
]


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    with BrokerProcess(tmp_path_factory.mktemp("broker"), topics=TOPICS) as running:
        yield running


@pytest.fixture
def own_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    """A broker for one test, which has to start it."""
    process = BrokerProcess(tmp_path_factory.mktemp("own"), topics=TOPICS)
    yield process
    if process.process is not None:
        process.kill()
