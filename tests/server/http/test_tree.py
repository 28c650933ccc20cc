"""The topic tree: every topic with its newest message, page by page."""

import random
import weakref
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

import highway
from highway.server.http.routes import tree
from highway.server.http.routes.tree import TopicTable
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request
from tests.harness.publisher import publish_all


def add_all(table: TopicTable, first_offset: int, topics: list[bytes]) -> None:
    """Add a message on each topic, whose payload and time are its offset."""
    for offset, topic in enumerate(topics, first_offset):
        table.add(topic, offset, offset, "log", b"%d" % offset)


def all_below(table: TopicTable, parent: bytes | None, limit: int) -> list[tuple[str, str | None, int]]:
    """Read all pages below a parent: path, payload, and number of topics below."""
    found, page = [], None
    while True:
        rows, page = table.below(parent, page, limit)
        found += [(row["path"], row["latest"]["payload"] if "latest" in row else None, row["topics"]) for row in rows]
        if page is None:
            return found


def test_levels_are_listed_once_whatever_sorts_between_them() -> None:
    table = TopicTable(lambda commit_ms: commit_ms)
    add_all(table, 0, [b"a/b/c", b"a", b"a-b", b"a/b", b"/x", b"a0", b"b-c/d", b"b/c/d"])
    for limit in (1, 2, 100):
        assert all_below(table, None, limit) == [
            ("", None, 1),
            ("a", "1", 2),
            ("a-b", "2", 0),
            ("a0", "5", 0),
            ("b-c", None, 1),
            ("b", None, 1),
        ]
    assert all_below(table, b"a", 100) == [("a/b", "3", 1)]
    assert all_below(table, b"", 100) == [("/x", "4", 0)]
    assert all_below(table, b"none", 100) == []


def test_numbers_are_in_their_order_on_every_level_and_page() -> None:
    levels = ["rack", "rack0", "rack2", "rack2b", "rack02", "rack10", "rack" + "9" * 30, "racks"]
    topics = [f"{level}/{number}".encode() for level in levels for number in (9, 10)]
    table = TopicTable(lambda commit_ms: commit_ms)
    add_all(table, 0, [*reversed(topics), b"rack2"])
    for limit in (1, 3, 100):
        assert [(path, count) for path, _, count in all_below(table, None, limit)] == [(level, 2) for level in levels]
        assert [path for path, _, _ in all_below(table, b"rack2", limit)] == ["rack2/9", "rack2/10"]
    assert list(table.since(b"rack10/10")) == topics[-5:]


@pytest.mark.slow
def test_the_newest_message_stays_in_whatever_order_the_log_is_read() -> None:
    chosen = random.Random(1)
    topics = [b"plant/%d/%d" % (chosen.randrange(50), chosen.randrange(200)) for _ in range(30_000)]
    newest = {topic.decode(): str(offset) for offset, topic in enumerate(topics)}
    table = TopicTable(lambda commit_ms: commit_ms)
    starts = list(range(0, len(topics), 500))
    chosen.shuffle(starts)
    for start in starts:
        add_all(table, start, topics[start : start + 500])
    assert len(table) == len(newest) > 3 * tree._PART
    found = [all_below(table, path.encode(), 70) for path, _, _ in all_below(table, b"plant", 7)]
    assert {path: payload for rows in found for path, payload, _ in rows} == newest
    assert [count for _, _, count in all_below(table, b"plant", 7)] == [len(rows) for rows in found]


def test_memory_is_bounded_by_leaving_out_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "MAX_TOPICS", 10)
    table = TopicTable(lambda commit_ms: commit_ms)
    add_all(table, 0, [b"%d" % number for number in range(100)])
    add_all(table, 100, [b"0"])
    assert len(table) == 10
    assert table.is_full
    assert table.row(b"0")["latest"]["payload"] == "100"


@pytest.mark.slow
def test_the_tree_has_old_and_new_messages_of_all_logs(tmp_path: Path) -> None:
    topics = [{"topic": "plant/#", "log": "plant"}, {"topic": "own/#", "log": "own", "per_topic": True}]
    broker = BrokerProcess(tmp_path, topics=topics)

    def tree(**query: object) -> dict[str, Any]:
        answer = request(broker.data / "admin.sock", f"/api/v1/tree?{urlencode(query)}")
        assert answer.status == 200, answer.body
        found: dict[str, Any] = answer.json()
        return found

    with broker:
        for number in range(30):
            publish_all(broker.port, f"plant/pump-{number:02d}/speed", [b"1", b"2"])
        publish_all(broker.port, "own/lamp", [b"on", b"off"])
    with broker:
        wait_until(lambda: tree()["complete"], what="the whole tree")
        assert [(row["path"], row["topics"]) for row in tree()["rows"]] == [("own", 1), ("plant", 30)]
        assert tree(parent="own")["rows"][0]["latest"]["payload"] == "off"
        publish_all(broker.port, "plant/pump-07/speed", ['{"rpm": 3, "unit": "\u00fc"}'.encode()])
        publish_all(broker.port, "new", [b"\xff" * 600])
        wait_until(lambda: tree()["topics"] == 32, what="the new topic")
        wait_until(lambda: tree(search="PUMP-07")["rows"][0]["latest"]["payload"] != "2", what="the new message")
        (row,) = tree(search="PUMP-07")["rows"]
        assert row["path"] == "plant/pump-07/speed"
        assert row["latest"]["log"] == "plant"
        assert (row["latest"]["payload"], row["latest"]["number"]) == ('{"rpm": 3, "unit": "\u00fc"}', 3)
        assert {name: tree()["rows"][0]["latest"][name] for name in ("bytes", "number")} == {
            "bytes": 600,
            "number": None,
        }
        first = tree(search="speed", limit=20)
        rest = tree(search="speed", limit=20, page=first["next"])
        assert [len(first["rows"]), len(rest["rows"]), rest["next"]] == [20, 10, None]


@pytest.mark.slow
def test_the_table_is_freed_after_the_last_request_and_built_again_for_the_next(monkeypatch):
    tables = []

    def new_table(*arguments):
        table = TopicTable(*arguments)
        tables.append(weakref.ref(table))
        return table

    monkeypatch.setattr(tree, "TopicTable", new_table)
    monkeypatch.setattr(tree, "KEEP_S", 0.4)
    with highway.Broker() as broker:
        publish_all(broker.port, "lamp", [b"on"])
        for _ in range(2):
            wait_until(lambda: request(broker.data_dir / "admin.sock", "/api/v1/tree").json()["topics"], what="a topic")
            wait_until(lambda: tables[-1]() is None, what="the table to be freed")
