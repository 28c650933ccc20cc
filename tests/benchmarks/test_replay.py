"""Run the benchmarks of catching up with a small load, which also checks every message."""

from collections.abc import Iterator

import pytest

from tests.benchmarks import replay
from tests.harness.broker_process import BrokerProcess


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    with BrokerProcess(tmp_path_factory.mktemp("replay"), topics=replay.TOPICS) as running:
        yield running


@pytest.mark.parametrize("qos", [1, 0])
def test_a_session_receives_all_missed_messages(broker: BrokerProcess, qos: int) -> None:
    found = replay.one_session(broker, 10_000, qos)
    assert found["grown_mib"] < 20  # offline sessions keep positions and no copies


def test_many_sessions_at_once_receive_everything_in_order(broker: BrokerProcess) -> None:
    found = replay.reconnect_storm(broker, 100, 100)
    assert found["last_done_s"] < 60
    assert found["grown_mib"] < 100


def test_stuck_subscribers_do_not_delay_others_and_recover(broker: BrokerProcess) -> None:
    found = replay.stuck(broker, 10_000, rounds=3)
    assert found["recovered"] == 4
    assert found["grown_mib"] < 60
    # On an idle machine, the others are a tenth slower. These bounds also hold on a busy one.
    assert found["ratio"] > 0.3
    assert found["cpu_ratio"] < 3


def test_sessions_with_separate_topics_receive_everything(broker: BrokerProcess) -> None:
    found = replay.own_topics(broker, 50, 50)
    assert found["seconds"] < 60
