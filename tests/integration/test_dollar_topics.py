"""Topics that begin with `$` on a running broker, whatever its topic entries are."""

import json

import pytest

from tests.harness import http
from tests.harness.broker_process import BrokerProcess


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("settings", "log"),
    [
        ({"topics": []}, "other"),
        ({"topics": [{"topic": "#", "log": "all"}]}, "all"),
        ({"topics": [{"topic": "#", "log": "all", "delay": "1h"}]}, "_dollar"),
        ({"topics": [{"topic": "a/#"}], "unmatched": "reject"}, "_dollar"),
        ({"topics": [{"topic": "$aws/#"}], "unmatched": "reject"}, "aws"),
    ],
)
def test_a_message_is_in_a_log_and_reaches_an_offline_session_after_a_kill(tmp_path, settings, log):
    with BrokerProcess(tmp_path, **settings) as broker:
        with broker.client("reader", clean=False) as reader:
            reader.subscribe(("$aws/#", 1))
        with broker.client("device") as device:
            device.publish("$aws/a", b"1")
        with broker.restart().client("reader", clean=False) as reader:
            assert reader.message().payload == b"1"
        for query, topics in (("from=-1", ["$aws/a"]), ("topic=%23", [])):
            answer = http.request(broker.data / "admin.sock", f"/api/v1/logs/{log}/records?{query}")
            assert [json.loads(line)["topic"] for line in answer.body.splitlines()] == topics
