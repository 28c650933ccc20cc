"""The history of a topic entry in a cluster."""

import asyncio
import json
import random
import re

from highway.clock import SystemClock
from highway.jetstream import JetStream, retention
from highway.jetstream.stream import EntryStream
from highway.storage import LogSettings
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import highway
from tests.harness.http import ask, request
from tests.harness.publisher import publish_all
from tests.history.stored_readings import stored_contents
from tests.jetstream.harness import JetStreamHarness
from tests.jetstream.processes import chart

ENTRY = {"topic": "plant/#", "log": "plant", "retention": "7d", "history": "3650d"}


def test_one_node_writes_the_history_another_one_goes_on_and_a_migration_keeps_it(new_node, tmp_path):
    def publish(node, numbers):
        publish_all(node.port, "plant/1", [b"%d" % number for number in numbers], window=1000)

    def lag(node):
        return ask(node, "status")["history"][0]["lag_records"]

    one = new_node(topics=[ENTRY]).start()
    publish(one, range(4096))
    wait_until(lambda: lag(one) == 0)

    two = new_node(topics=[ENTRY]).start()
    publish(two, range(4096, 4200))
    assert two.run("retention", "trim", "plant", "--before", "4150", "--apply").code == 0  # the first node writes them
    assert lag(two) == 0
    one.stop()
    publish(two, range(4200, 8296))
    wait_until(lambda: lag(two) == 0)
    publish(two, range(8296, 8300))
    assert ask(two, "logs/plant")["log_start_offset"] > 0
    assert [point["value"] for point in ask(two, "history?topic=plant/1&aggregate=sum")] == [sum(range(8300))]
    lines = request(two.data / "admin.sock", "/api/v1/published?topic=plant/1&field=.").body.splitlines()
    numbers = [int(value["number"]) for line in lines for value in json.loads(line).get("values", ())]
    assert sorted(numbers) == list(range(8300))
    ran = highway("query", "select sum(value) as sum from readings", "--log=plant", "--format=csv", "-c", two.config)
    assert ran.out.split() == [b"sum", b"%.1f" % sum(range(8300))], ran.err
    two.stop()

    (tmp_path / "single").mkdir()
    single = BrokerProcess(tmp_path / "single", topics=[ENTRY])
    ran = highway("migrate", "--from", two.config, "--to", single.config)
    assert ran.code == 0, ran.err
    with single:
        assert ask(single, "status")["history"][0]["lost"] == 0
    assert stored_contents(single.data, "plant") == (list(range(8296)), list(range(8296, 8300)))


def test_a_backup_has_the_readings_that_move_to_the_history_while_it_begins(new_node, server, monkeypatch):
    one = new_node(topics=[ENTRY]).start()
    publish_all(one.port, "plant/1", [b"1", b"2"], window=1)
    refresh = EntryStream.refresh

    async def trim_first(stream):
        if stream.stream == "log-plant":
            assert one.run("retention", "trim", "plant", "--before", "1", "--apply").code == 0
        await refresh(stream)

    async def read():
        engine = await JetStream.open_unused([server.url], SystemClock(), may_run=True)
        await engine.abort()
        return engine.logs

    monkeypatch.setattr(EntryStream, "refresh", trim_first)
    during = asyncio.run(read())
    monkeypatch.setattr(EntryStream, "refresh", refresh)
    after = asyncio.run(read())
    assert during["plant"].log_start_offset == 1
    assert during["_history-plant"].high_watermark == after["_history-plant"].high_watermark


def test_a_trim_says_that_it_takes_the_newest_history_and_retention_goes_on_afterwards(new_node):
    one = new_node(topics=[ENTRY]).start()
    publish_all(one.port, "plant/1", [b"1", b"2"], window=1)
    assert one.run("retention", "trim", "plant", "--before", "1", "--apply").code == 0
    assert chart(one) == [1, 2]
    ran = one.run("retention", "trim", "_history-plant", "--before", "latest", "--apply")
    assert "even the newest readings" in ran.err
    assert "segment" not in ran.err
    assert chart(one) == [2]

    two = new_node(topics=[ENTRY]).start()
    wait_until(lambda: ask(two, "status")["history"][0]["lag_records"] == 0)
    assert chart(two) == [2]


def test_a_size_limit_that_has_waited_for_the_history_in_vain_reports_the_loss(new_node, server, monkeypatch):
    monkeypatch.setattr(retention, "_HISTORY_S", 0)
    entry = ENTRY | {"retention_bytes": "1MiB"}
    one = new_node(topics=[entry]).start()
    publish_all(one.port, "plant/1", [b"1"])
    assert one.run("retention", "trim", "plant", "--before", "latest", "--apply").code == 0  # the history has begun
    one.stop()

    without_writer = JetStreamHarness(server)
    try:
        log = without_writer.open([LogSettings("plant", retention_bytes=1 << 20, is_held=True)]).logs["plant"]
        for number in range(4):
            without_writer.store("plant", random.Random(number).randbytes(300_000), topic=b"plant/camera")
        without_writer.run_until(lambda: log.log_start_offset > 1)
        without_writer.close()
    finally:
        without_writer.end()

    one.start()
    wait_until(lambda: ask(one, "status")["history"][0]["lost"] == log.log_start_offset - 1)
    wait_until(lambda: any("history of log plant" in item["text"] for item in ask(one, "status")["attention"]))


def test_the_writing_node_finishes_a_log_that_another_node_renames(new_node):
    one, two = new_node(topics=[ENTRY]).start(), new_node(topics=[ENTRY]).start()
    publish_all(one.port, "plant/1", [b"1", b"2"])
    wait_until(lambda: chart(two) == [1, 2])
    two.config.write_text(re.sub(r"(log\W+)plant", r"\1renamed", two.config.read_text()))
    assert two.run("reload").code == 0

    wait_until(lambda: [history["log"] for history in ask(one, "status")["history"]] == ["renamed"])
    assert "stay in the history" in two.run("retention", "trim", "plant", "--before", "latest", "--apply").err
    assert chart(two) == [1, 2]
