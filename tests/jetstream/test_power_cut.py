"""A machine of a cluster goes silent, instead of closing its connections."""

import pytest

from tests.harness.broker_process import ROOT
from tests.jetstream.power_cut import SENSORS, recovery_seconds
from tests.jetstream.server import SHIPPED_PINGS


@pytest.mark.slow
def test_sessions_charts_and_queries_recover_while_nats_still_routes_to_the_silent_server(tmp_path):
    recovered = recovery_seconds(tmp_path, route_settings="ping_max: 1000")
    assert recovered.keys() == {*SENSORS, "chart", "query"}


@pytest.mark.parametrize("file", ["nats.conf", "hosts/nats.conf"])
def test_the_shipped_servers_ping_each_other_like_those_of_the_tests(file):
    text = (ROOT / "examples" / "cluster" / file).read_text()
    assert SHIPPED_PINGS in text.partition("\ncluster {")[2]
