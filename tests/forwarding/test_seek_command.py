"""`highway bridge seek` and `highway sink seek` skip a backlog only with --skip, whatever the target."""

import re

import pytest

from highway.cli.console.exits import Exit
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.commands import highway
from tests.harness.http import ask, request
from tests.sinks.conftest import secret_file

pytestmark = pytest.mark.slow


def forwarder_keys(kind, folder):
    """Return the settings of the forwarder `up`, whose target is a closed port if it has an address."""
    address = f"127.0.0.1:{free_port()}"
    if kind == "bridge":
        return {"bridges": {"up": {"addresses": [address], "topics": ["plant/# out 1"]}}}
    targets = {
        "http": {"url": f"http://{address}"},
        "influxdb": {"url": f"http://{address}/write?db=plant"},
        "kafka": {"servers": [address], "topic": "plant"},
        "notify": {"urls": secret_file(folder / "urls", f"json://{address}")},
        "parquet": {"directory": str(folder / "archive")},
        "postgresql": {"url": f"postgresql://{address}/plant", "table": "readings"},
        "unpack": {"each": "vals", "to": "out/{id}"},
    }
    columns = {"columns": {"n": {"type": "integer"}}} if kind == "influxdb" else {}
    return {"sinks": {"up": {"topics": ["plant/#"], kind: targets[kind], **columns}}}


def publish(broker, count):
    with broker.client("meter") as meter:
        for number in range(count):
            meter.publish("plant/meter", b'{"n": %d}' % number)


def lag(broker):
    return ask(broker, "bridges/up")["lag_records"]


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["bridge", "http", "influxdb", "kafka", "notify", "parquet", "postgresql", "unpack"])
def test_a_backlog_is_skipped_only_on_request(tmp_path, kind):
    def run(verb, *words):
        return highway("bridge" if kind == "bridge" else "sink", verb, "up", *words, "--data-dir", broker.data)

    with BrokerProcess(
        tmp_path, topics=[{"topic": "plant/#", "log": "plant"}], **forwarder_keys(kind, tmp_path)
    ) as broker:
        if kind == "unpack":  # it has no target that could be away
            run("pause")
            wait_until(lambda: ask(broker, "bridges/up")["state"] == "paused")
        publish(broker, 5)
        wait_until(lambda: lag(broker) == 5)
        for position in "2", "-1", "2099-01-01":
            refused = run("seek", "--to", position)
            assert (refused.code, "--skip" in refused.err, lag(broker)) == (Exit.REFUSED, True, 5)
        advised = re.search(r"seek to (\S+)", refused.err)[1]
        assert (run("seek", "--to", advised).code, lag(broker)) == (0, 5)
        assert (run("seek", "--to", "2", "--skip").code, lag(broker)) == (0, 3)
        assert (run("seek", "--to", "latest").code, lag(broker)) == (0, 0)


def test_the_route_skips_only_with_its_parameter(tmp_path):
    def seek(query):
        return request(broker.data / "admin.sock", f"/api/v1/bridges/up/seek?{query}", method="POST")

    with BrokerProcess(tmp_path, **forwarder_keys("bridge", tmp_path)) as broker:
        publish(broker, 5)
        assert [seek(query).status for query in ("to=-1", "to=-1&skip=false", "to=-1&skip=true")] == [409, 409, 200]
        assert lag(broker) == 1


def test_deleted_messages_are_no_reason_to_refuse(tmp_path):
    entry = {"topic": "plant/#", "log": "plant", "retention": "1s"}
    with BrokerProcess(tmp_path, topics=[entry], **forwarder_keys("bridge", tmp_path)) as broker:
        publish(broker, 5)
        wait_until(lambda: ask(broker, "bridges/up")["lost"] == 5)
        assert highway("bridge", "seek", "up", "--to", "5", "--data-dir", broker.data).code == 0
