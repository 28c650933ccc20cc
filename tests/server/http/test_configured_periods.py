"""The metrics that let alert rules distinguish a configured wait from a fault."""

import pytest

from highway.config.forwarders.bridges import BridgeSection
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request


@pytest.mark.parametrize(
    ("schedule", "hours"),
    [
        ([], 0),
        (["22:00-06:00"], 16),
        (["08:00-09:00"], 23),
        (["12:00-13:00", "02:00-03:00"], 13),
        (["00:00-13:00", "12:00-00:00"], 0),
        (["08:00-08:00"], 24),
    ],
)
def test_the_period_of_a_bridge_is_the_longest_gap_in_its_schedule(schedule, hours):
    assert BridgeSection.model_construct(schedule=schedule).longest_off_schedule_s() == hours * 3600


@pytest.mark.slow
def test_the_metrics_have_the_configured_periods(tmp_path):
    topics = [
        {"topic": "plant/#", "log": "plant", "sync_interval": "1m"},
        {"topic": "late/#", "log": "late", "delay": "2h"},
    ]
    sinks = {
        "daily": {"topics": ["plant/#"], "parquet": {"directory": "daily", "period": "day"}},
        "delayed": {"topics": ["late/#"], "parquet": {"directory": "hourly"}},
        "prompt": {"topics": ["plant/#"], "unpack": {"each": "tags", "to": "tags/{id}"}},
    }
    expected = {
        "highway_sync_interval_seconds": 60,
        'highway_log_delay_seconds{log="late"}': 2 * 3600,
        'highway_bridge_expected_lag_seconds{bridge="daily"}': 24 * 3600,
        'highway_bridge_expected_lag_seconds{bridge="delayed"}': 3 * 3600,
        'highway_bridge_expected_lag_seconds{bridge="prompt"}': 0,
    }
    with BrokerProcess(tmp_path, topics=topics, sinks=sinks) as broker:
        socket = broker.data / "admin.sock"
        wait_until(lambda: all(one["state"] == "connected" for one in request(socket, "/api/v1/bridges").json()))
        samples = dict(line.rsplit(" ", 1) for line in request(socket, "/metrics").body.decode().splitlines())
    assert {name: float(samples[name]) for name in expected} == expected
