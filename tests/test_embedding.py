"""`highway.Broker` inside a program."""

import asyncio
import json
import logging
import os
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
from tests.harness.broker_process import SMALL_FILES, wait_until
from tests.harness.http import request
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S


def test_the_fixture_of_the_guide_works():
    guide = (Path(__file__).parents[1] / "docs" / "embedding.md").read_text()
    example = {}
    exec(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[1].replace("@pytest.fixture", ""), example)
    for broker in example["broker"]():
        example["test_a_reading_can_be_replayed"](broker)


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("config", [{"data_dir": "data", "storage": SMALL_FILES, "topics": "topics.yaml"}, "site.yaml"])
def test_relative_paths_stay_in_the_working_directory_of_the_start(tmp_path, monkeypatch, config):
    at_creation, at_start, later = folders = [tmp_path / name for name in ("creation", "start", "later")]
    for folder in folders:
        folder.mkdir()
    values = {"data_dir": "data", "storage": SMALL_FILES, "topics": "topics.yaml", "listeners": {"local": {"port": 0}}}
    (tmp_path / "linked.yaml").write_text(json.dumps(values))
    (at_start / "site.yaml").symlink_to(tmp_path / "linked.yaml")  # its paths begin at the link, not at its target
    (at_start / "topics.yaml").write_text("[{topic: a, log: first}]")
    monkeypatch.chdir(at_creation)
    broker = highway.Broker(config)
    monkeypatch.chdir(at_start)
    with broker, RawClient.connected(broker.port, "a") as client:
        monkeypatch.chdir(later)
        assert broker.data_dir == at_start / "data"
        (at_start / "topics.yaml").write_text("[{topic: a, log: first}, {topic: b, log: second}]")
        assert request(broker.data_dir / "admin.sock", "/api/v1/reload", method="POST").status == 200
        client.publish("b", b"kept")
        assert request(broker.data_dir / "admin.sock", "/api/v1/logs/second").json()["records"] == 1
    assert [*at_creation.iterdir(), *later.iterdir()] == []


def test_a_broker_starts_in_a_deleted_working_directory(tmp_path, monkeypatch):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    with highway.Broker() as broker:
        assert broker.port


@pytest.mark.skipif(os.geteuid() == 0, reason="root can enter every folder")
def test_a_broker_starts_in_a_working_directory_with_a_private_parent(tmp_path, monkeypatch):
    (tmp_path / "private" / "site").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "private" / "site")
    (tmp_path / "private").chmod(0)
    try:
        with highway.Broker({"data_dir": "data", "storage": SMALL_FILES}):
            assert Path("data/FORMAT").exists()
    finally:
        (tmp_path / "private").chmod(0o700)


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
