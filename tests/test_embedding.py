"""`highway.Broker` inside a program."""

import asyncio
import logging
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

import highway
from highway.config import Source
from highway.config.last_run import choose_source
from highway.errors import ConfigError, HighwayError
from tests.harness.broker_process import wait_until
from tests.harness.http import request
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S


def test_the_fixture_of_the_guide_works():
    guide = (Path(__file__).parents[1] / "docs" / "embedding.md").read_text()
    example = {}
    exec(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[1].replace("@pytest.fixture", ""), example)
    for broker in example["broker"]():
        example["test_a_reading_can_be_replayed"](broker)


def test_two_brokers_run_in_an_event_loop_and_leave_nothing_behind(monkeypatch, tmp_path):
    monkeypatch.setenv("HIGHWAY__DATA_DIR", str(tmp_path / "real"))

    def process_state():
        return [*map(signal.getsignal, (signal.SIGTERM, signal.SIGHUP)), logging.root.level, *logging.root.handlers]

    async def run():
        async with highway.Broker({"http": {"port": 0}}) as one, highway.Broker() as other:
            assert process_state() == before
            assert (other.http_url, other.ports) == (None, {"local": other.port})
            clients = [RawClient(one.port), RawClient.connected(one.port, "a"), RawClient.connected(other.port, "a")]
            assert request(int(one.http_url.rpartition(":")[2]), "/api/v1/status").json()["clients_connected"] == 1
            directory = one.data_dir
        for client in clients:
            client.expect_closed()
            client.close()
        assert not directory.exists()

    before, threads = process_state(), set(threading.enumerate())
    asyncio.run(run())  # libuv keeps some files of its first loop open
    files = psutil.Process().num_fds()
    asyncio.run(run())
    wait_until(lambda: set(threading.enumerate()) <= threads)
    assert psutil.Process().num_fds() <= files
    assert not list(tmp_path.iterdir())


def test_a_failed_or_cancelled_start_releases_the_directory_and_a_restart_keeps_messages(tmp_path):
    config = {"data_dir": tmp_path, "storage": {"journal_file_bytes": "4MiB", "reserve_bytes": "1MiB"}}
    broker = highway.Broker(config)

    async def cancelled_start():
        async with asyncio.timeout(0):
            await broker.start()

    with highway.Broker() as other, pytest.raises(HighwayError, match="can't listen"):
        highway.Broker({**config, "listeners": {"local": {"port": other.port}}}).__enter__()
    with pytest.raises(TimeoutError):
        asyncio.run(cancelled_start())
    with broker, RawClient.connected(broker.port, "a") as client:
        client.publish("a", b"kept")
    with broker, RawClient.connected(broker.port, "a") as client:
        client.subscribe(("$replay/earliest/a", 0))
        assert client.message().payload == b"kept"
    with pytest.raises(HighwayError, match="isn't running"):
        _ = broker.port
    with pytest.raises(ConfigError, match="could delete its messages"):
        choose_source(Source(), tmp_path)


def test_a_wrong_configuration_names_its_key(tmp_path):
    (tmp_path / "highway.yaml").write_text("topics: [{topic: a, retention: soon}]")
    for config in ({"topics": [{"topic": "a", "retention": "soon"}]}, tmp_path / "highway.yaml"):
        with pytest.raises(ConfigError, match="retention"), highway.Broker(config):
            pass


@pytest.mark.slow
def test_a_new_program_finds_the_errors_and_may_turn_warnings_into_errors():
    program = (
        "import http.client, highway\n"
        "print(highway.errors.ConfigError.__name__)\n"
        "with highway.Broker({'http': {'port': 0}}) as broker:\n"
        "    connection = http.client.HTTPConnection(broker.http_url.removeprefix('http://'))\n"
        "    connection.request('GET', '/livez')\n"
        "    print(connection.getresponse().status)\n"
        "    connection.close()\n"
    )
    output = subprocess.check_output([sys.executable, "-W", "error", "-c", program], timeout=PATIENCE_S)
    assert output.split() == [b"ConfigError", b"200"]
