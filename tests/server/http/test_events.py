"""The overview and the tail of a log, polled and as server-sent events."""

import gzip
import json
import zlib
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.harness.broker_process import BrokerProcess
from tests.harness.http import Events, request
from tests.harness.publisher import publish_all
from tests.harness.timing import PATIENCE_S

ACCEPTS_GZIP = {"Accept-Encoding": "gzip, deflate"}
ASKS_FOR_GZIP = ACCEPTS_GZIP | {"Highway-Compress": "true"}


@pytest.mark.slow
def test_overview_comes_with_its_history_and_then_once_a_second(broker: BrokerProcess, http_port: int) -> None:
    with Events(http_port, "/api/v1/events") as stream:
        name, history = stream.next()
        assert name == "history"
        assert len(history[-1]) == 4
        name, rates = stream.next()
        assert name == "rates"
        assert all(isinstance(rate, float) for found in rates.values() for rate in found)
        states = [stream.next() for _ in range(2)]
    assert [name for name, _ in states] == ["state", "state"]
    first, second = (state for _, state in states)
    assert second["time_ms"] > first["time_ms"]
    assert {log["log"] for log in second["logs"]} == {"road", "small", "other"}
    assert second["publish_received"] >= 3002


def test_a_tail_has_new_messages_of_one_topic(broker: BrokerProcess, http_port: int) -> None:
    publish_all(broker.port, "small/tail", [b"before"])
    with Events(http_port, "/api/v1/events?log=small&topic=small/tail") as stream:
        publish_all(broker.port, "small/other", [b"not this"])
        publish_all(broker.port, "small/tail", [b"%d" % number for number in range(3)])
        found: list[str] = []
        while len(found) < 3:
            name, value = stream.next()
            assert name == "records"
            found += [record["payload"] for record in value]
    assert found == ["0", "1", "2"]


def test_a_tail_reports_the_messages_that_it_skips(broker: BrokerProcess, http_port: int) -> None:
    count = 3000
    with Events(http_port, "/api/v1/events?log=other") as stream:
        publish_all(broker.port, "elsewhere", [b"%d" % number for number in range(count)], window=1000)
        shown = skipped = 0
        while shown + skipped < count:
            name, value = stream.next()
            if name == "skipped":
                skipped += value
            else:
                shown += len(value)
                last = value[-1]["payload"]
    assert (shown + skipped, last) == (count, "2999")
    assert skipped


def test_a_polled_overview_has_its_history_only_on_request(get):
    assert get("/api/v1/overview").json().keys() == {"state"}
    assert get("/api/v1/overview?history=true").json().keys() == {"state", "history", "rates"}


def test_a_polled_tail_continues_where_the_previous_answer_ended(broker, get):
    path = "/api/v1/logs/small/tail?topic=small/tail"
    end = get(path).json()["next_offset"]
    publish_all(broker.port, "small/other", [b"not this"])
    publish_all(broker.port, "small/tail", [b"new"])
    assert [record["payload"] for record in get(f"{path}&offset={end}").json()["records"]] == ["new"]
    for offset in end + 2, end + 1000:  # after a restore, the log may end before the offset
        assert get(f"{path}&offset={offset}").json() == {"records": [], "skipped": 0, "next_offset": end + 2}


@pytest.mark.slow
def test_the_tail_of_one_topic_does_not_skip_because_other_topics_are_busy(broker, get):
    path = "/api/v1/logs/small/tail?topic=small/rare"
    end = get(path).json()["next_offset"]
    publish_all(broker.port, "small/rare", [b"old"])
    publish_all(broker.port, "small/busy", [b"1"] * 8100)
    answer = get(f"{path}&offset={end}").json()
    assert ([record["payload"] for record in answer["records"]], answer["skipped"]) == (["old"], 0)


def test_a_polled_tail_that_is_far_behind_gets_the_newest_records(get):
    answer = get("/api/v1/logs/road/tail?offset=0").json()
    assert [record["offset"] for record in answer["records"]] == list(range(2600, 3000))
    assert answer["skipped"] == 2600


@pytest.mark.parametrize(("query", "status"), [("log=nope", 404), ("log=small&topic=a/%23/b", 400)])
def test_following_an_unknown_log_is_a_problem(broker: BrokerProcess, http_port: int, query: str, status: int) -> None:
    answer = request(http_port, f"/api/v1/events?{query}")
    assert (answer.status, answer.content_type) == (status, "application/problem+json")


def test_a_client_may_disconnect_from_the_stream(broker: BrokerProcess, http_port: int) -> None:
    mark = len(broker.stderr)
    with Events(http_port, "/api/v1/events") as stream:
        stream.next()
    with Events(http_port, "/api/v1/events") as stream:
        assert [stream.next()[0] for _ in range(4)] == ["history", "rates", "state", "state"]
    assert not broker.lines("Traceback|ERROR", since=mark)


def test_compressed_states_are_small_and_arrive_one_by_one(broker: BrokerProcess, http_port: int) -> None:
    with closing(HTTPConnection("127.0.0.1", http_port, PATIENCE_S)) as connection:
        connection.request("GET", "/api/v1/events", headers=ASKS_FOR_GZIP)
        response, decoder = connection.getresponse(), zlib.decompressobj(wbits=31)
        chunks = [response.read1() for _ in range(5)]
    *_, state = map(decoder.decompress, chunks)
    assert json.loads(state.removeprefix(b"event: state\ndata: "))["writable"]
    assert len(chunks[-1]) < len(state) / 5


def test_nothing_is_compressed_for_a_library_that_accepts_gzip_by_default(
    broker: BrokerProcess, http_port: int
) -> None:
    with closing(HTTPConnection("127.0.0.1", http_port, PATIENCE_S)) as connection:
        connection.request("GET", "/api/v1/events", headers=ACCEPTS_GZIP)
        assert connection.getresponse().readline() == b"event: history\n"
    path = "/api/v1/history?topic=highway/A1/speed&points=all"
    plain, compressed = (request(http_port, path, headers=one).body for one in (ACCEPTS_GZIP, ASKS_FOR_GZIP))
    assert gzip.decompress(compressed) == plain
