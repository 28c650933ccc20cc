"""Release 0.13.0 starts with the configuration that a broker without `http.tls` has stored."""

from highway.server.reloader import LAST_GOOD
from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.http import request


def test_a_stored_configuration_without_https_loads_in_0_13_0(tmp_path, release_0_13_0):
    port = free_port()
    with BrokerProcess(tmp_path, http={"port": port}) as broker:
        broker.stop()
        broker.config.write_text((broker.data / LAST_GOOD).read_text())
        broker.program = release_0_13_0
        broker.start()
        assert request(port, "/api/v1/status").status == 200
