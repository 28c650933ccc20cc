"""Queries, charts and exports give the same answers in a cluster as on one broker."""

import json
import time
from secrets import token_hex

import yaml

from highway.history.writer import worthy_messages
from highway.jetstream.link import Link
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import highway
from tests.harness.http import ask
from tests.harness.publisher import publish_all

ENTRY = {"topic": "plant/#", "log": "plant", "history": "3650d", "time_field": "time"}
OLD_S = 1_600_000_000


def publish(broker, topic, contents):
    publish_all(broker.port, topic, [json.dumps(content).encode() for content in contents], window=1000)


def lag(broker):
    return ask(broker, "status")["history"][0]["lag_records"]


def write_history(broker, time_s=OLD_S):
    """Fill up a span with readings that have no field."""
    publish(broker, "plant/filler", [{"time": time_s}] * (worthy_messages(1) - lag(broker)))
    wait_until(lambda: not lag(broker))


def rows(broker, *words):
    ran = highway(*words, "-c", broker.config)
    assert ran.code == 0, ran.err
    return [json.loads(line) for line in ran.out.splitlines()]


def numbers(broker, *words):
    return [
        row["n"] for row in rows(broker, "query", "--json", "select n from readings where n >= 0 order by n", *words)
    ]


def both(new_node, tmp_path):
    yield new_node(topics=[ENTRY]).start()
    (tmp_path / "single").mkdir()
    with BrokerProcess(tmp_path / "single", topics=[ENTRY]) as single:
        yield single


def test_a_range_finds_late_and_future_readings(new_node, tmp_path):
    now_s = int(time.time())
    for broker in both(new_node, tmp_path):
        for number, time_s in enumerate([OLD_S, now_s + 7200, now_s, OLD_S + 1]):
            publish(broker, f"plant/{number % 2}", [{"time": time_s, "n": number}])
            write_history(broker, time_s)
        for number, time_s in enumerate([OLD_S + 2, now_s + 7200, now_s], 4):
            publish(broker, f"plant/{number % 2}", [{"time": time_s, "n": number}])

        assert numbers(broker) == list(range(7))
        assert numbers(broker, "--until=2021-01-01") == [0, 3, 4]
        assert numbers(broker, "--until=2021-01-01", "--topic=plant/1") == [3]
        assert numbers(broker, f"--from=@{(now_s + 3600) * 1000}") == [1, 5]
        assert numbers(broker, "--from=-2", "--log=plant") == [5, 6]
        assert numbers(broker, "--from=-2", "--topic=plant/0") == [4, 6]
        end = ask(broker, "logs/plant")["log_end_offset"]
        assert numbers(broker, f"--from={end - 3}", f"--until={end - 1}") == [4, 5]


def test_edited_keys_give_the_same_readings_in_messages_and_in_blocks(new_node, tmp_path):
    expected = [((OLD_S + number) * 1000, number) for number in range(3)]
    statement = "select epoch_ms(time), n from readings where n >= 0 order by n"
    for broker in both(new_node, tmp_path):
        publish(broker, "plant/1", [{"time": OLD_S, "old": 0}, {"time": OLD_S - 9, "ts": OLD_S + 1, "old": 1}])
        edited = ENTRY | {"time_field": "ts", "fields": {"n": {"path": ["new", "old"]}}}
        broker.config.write_text(json.dumps(yaml.safe_load(broker.config.read_text()) | {"topics": [edited]}))
        assert highway("reload", "-c", broker.config).code == 0
        publish(broker, "plant/1", [{"ts": OLD_S + 2, "new": 2}])
        assert [(row["time_ms"], row["n"]) for row in rows(broker, "export", "jsonl", "plant")] == expected
        for is_in_blocks in False, True:
            if is_in_blocks:
                write_history(broker)
            assert [(one["time"], one["value"]) for one in ask(broker, "history?topic=plant/1")] == expected
            assert [tuple(row.values()) for row in rows(broker, "query", "--json", statement)] == expected


def test_a_query_fetches_neither_other_topics_nor_other_times(new_node, monkeypatch):
    node = new_node(topics=[ENTRY]).start()
    for sensor in range(24):  # a MiB each
        noisy = ({"time": OLD_S + sensor * 86_400, "n": sensor, "noise": token_hex(32_768)} for _ in range(32))
        publish(node, f"plant/{sensor}", noisy)
        end = str(32 * (sensor + 1))
        assert highway("retention", "trim", "plant", "--before", end, "--apply", "-c", node.config).code == 0
    fetched, read = [], Link.read

    async def counted_read(*arguments, **options):
        messages = await read(*arguments, **options)
        fetched.extend(len(message.data) for message in messages)
        return messages

    monkeypatch.setattr(Link, "read", counted_read)
    for selection in "--topic=plant/0", f"--until=@{OLD_S * 1000 + 1}":
        fetched.clear()
        assert numbers(node, selection) == [0] * 32
        assert 1 << 20 < sum(fetched) < 12 << 20


def test_a_late_entry_and_its_corrections_apply_at_every_node(new_node):
    first = new_node().start()
    second = new_node().start()
    for topic in "plant/1", "plant/2":
        publish(first, topic, [{"time": OLD_S, "old": 1}, {"time": OLD_S + 86_400, "n": 20}])
    corrections = [
        {"topic": "plant/2", "fields": {"n": {"add": 10}}},
        {"from": "2020-01-01", "until": "2020-09-14", "fields": {"n": {"path": "old", "scale": 1, "valid": [0, 99]}}},
    ]
    first.reload(topics=[{**ENTRY, "fields": {"n": {"scale": 0.1}}, "corrections": corrections}])

    def charted():
        return sorted(point["value"] for point in ask(second, "history?topic=plant/%2B&field=n&from=earliest"))

    wait_until(lambda: charted() == [1, 2, 11, 12])
    assert numbers(second) == [1, 2, 11, 12]
