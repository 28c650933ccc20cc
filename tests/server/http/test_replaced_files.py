"""A broker whose files were replaced before its first HTTP request says so, instead of letting requests wait."""

import sys

import pytest

from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.commands import highway
from tests.harness.http import request

pytestmark = pytest.mark.slow

FAILING_ONCE = """
import runpy, sys

class Finder:
    def find_spec(name, *_):
        if name == "highway.server.http.application":
            sys.meta_path.remove(Finder)
            raise {error}

sys.meta_path.insert(0, Finder)
runpy.run_module("highway", run_name="__main__")
"""


def broker_with(error, directory, port):
    broker = BrokerProcess(directory, http={"port": port})
    broker.program = [sys.executable, "-c", FAILING_ONCE.format(error=error)]
    broker.environment = {"HIGHWAY_NO_SPEEDUPS": "1"}
    return broker


@pytest.mark.parametrize("error", ["ImportError('another release')", "AttributeError('another release')"])
def test_requests_and_commands_are_told_to_restart_the_broker(tmp_path, error):
    port = free_port()
    with broker_with(error, tmp_path, port) as broker:
        for answer in request(port, "/readyz"), request(port, "/api/v1/users", method="POST", body=b"x" * 1_000_000):
            assert answer.status == 503
            assert answer.json()["detail"].endswith("restart the broker")
        status = highway("status", "--data-dir", broker.data)
        assert status.code
        assert "restart the broker" in status.err
        with broker.client("sensor") as sensor:
            sensor.ping()
        assert broker.stop() == 0
    assert len(broker.lines("restart the broker")) == 1


def test_a_shortage_of_file_descriptors_needs_no_restart(tmp_path):
    port = free_port()
    with broker_with("OSError(24, 'Too many open files')", tmp_path, port):
        assert request(port, "/readyz").status == 200
