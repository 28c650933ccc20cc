"""The API reads a log to count what waits for a sensor."""

import pytest

from tests.harness.broker_process import BrokerProcess
from tests.harness.http import request
from tests.harness.publisher import publish_all

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("path", ["sessions", "sessions/door", "devices?search=door"])
def test_the_first_answer_after_a_restart_is_exact(tmp_path, path):
    with BrokerProcess(tmp_path) as broker:
        with broker.client("door", clean=False) as door:
            door.subscribe(("cmd", 1))
            door.disconnect()
        publish_all(broker.port, "cmd", [b"open"])
        publish_all(broker.port, "camera", [b"image"] * 20)
        broker.kill()
        broker.start()
        found = request(broker.data / "admin.sock", f"/api/v1/{path}").json()
    if path == "sessions":
        (found,) = found
    if path.startswith("devices"):
        (row,) = found["devices"]
        found = {"lag": row["waiting"], "lag_is_upper_bound": row["waiting_is_upper_bound"]}
    assert (found["lag"], found["lag_is_upper_bound"]) == (1, False)
