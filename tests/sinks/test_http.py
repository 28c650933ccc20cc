"""Sinks to a web server."""

import json
import threading
import time

import pytest

from highway.sinks.posting import MAX_RETRY_AFTER_S, retry_after_s
from tests.harness.broker_process import wait_until
from tests.harness.certificates import Authority
from tests.harness.timing import PATIENCE_S
from tests.sinks.conftest import secret_file
from tests.sinks.servers import WebServer

pytestmark = pytest.mark.slow

COLUMNS = {"n": {"type": "integer"}}


def rows_of(server):
    return [row for request in server.taken for row in json.loads(request.body)]


def test_rows_have_their_place_columns_and_payload(new_sink, web, tmp_path):
    http = {"url": f"{web.url}/in?token=hush", "token": secret_file(tmp_path / "token", "s3cret\n")}
    sink = new_sink(http=http, columns=COLUMNS | {"x": {"type": "float"}}, payload=True, time_field="t")
    text = '{"n": 7, "x": 1e999, "t": 1797570000, "note": "ü"}'
    sink.publish("plant/a", text.encode(), b"\xff\0")
    assert "hush" not in sink.wait_until_sent()["address"]
    first, second = rows_of(web)
    place = {"topic": "plant/a", "log": "plant"}
    assert first == {**place, "time": "2026-12-18T05:00:00.000Z", "offset": 0, "n": 7, "x": None, "payload": text}
    assert second == {**place, "time": second["time"], "offset": 1, "n": None, "x": None, "payload_bytes": "/wA="}
    headers = web.taken[0].headers
    assert (headers["Authorization"], headers["Content-Type"]) == ("Bearer s3cret", "application/json")


def test_messages_wait_through_errors_redirects_and_a_kill(new_sink, web):
    is_asked, is_killed = threading.Event(), threading.Event()

    def fail_after_the_kill(_):
        is_asked.set()
        is_killed.wait(PATIENCE_S)
        return 500, {}

    web.answer = lambda _: (307, {"Location": "/login"})
    sink = new_sink(http={"url": f"{web.url}/in"}, columns=COLUMNS)
    sink.publish("plant/a", *({"n": n} for n in range(50)))
    error = sink.wait_for(lambda status: "follows no redirect" in (status["error"] or ""))["error"]
    assert f"a redirect to {web.url}/(hidden)" in error
    for code in (401, 404, 500):
        web.answer = lambda _, code=code: (code, {})
        sink.wait_for(lambda status, code=code: f"answers {code}" in (status["error"] or ""))
    web.answer = fail_after_the_kill  # otherwise, a last request of the killed broker could get the 202
    assert is_asked.wait(PATIENCE_S)
    sink.process.restart()
    is_killed.set()
    web.answer = lambda _: (202, {})
    assert sink.wait_until_sent()["skipped"] == 0
    assert [row["n"] for row in rows_of(web)] == list(range(50))
    assert {request.path for request in web.requests} == {"/in"}


def test_only_the_refused_messages_become_dead_letters_and_the_order_stays(new_sink, web):
    refused = {3: 400, 5: 422}

    def answer(request):
        numbers = [row["n"] for row in json.loads(request.body)]
        return 413 if len(numbers) > 4 else next((refused[n] for n in numbers if n in refused), 200), {}

    web.answer = answer
    sink = new_sink(http={"url": web.url}, columns=COLUMNS)
    sink.publish("plant/a", *({"n": n} for n in range(20)))
    assert sink.wait_until_sent()["set_aside"] == 2
    assert [row["n"] for row in rows_of(web)] == [n for n in range(20) if n not in refused]
    refused.clear()
    sink.command("retry", "up")
    sink.wait_until_sent()
    assert [row["n"] for row in rows_of(web)][-2:] == [3, 5]


def test_a_topic_keeps_its_order_when_it_moves_between_logs_during_a_backlog(new_sink, web):
    sink = new_sink(http={"url": web.url}, columns=COLUMNS)
    sink.command("pause", "up")
    plant, moved = {"topic": "plant/#", "log": "plant"}, {"topic": "plant/a", "log": "moved"}
    for n, entries in enumerate([[plant], [moved, plant], [plant], [moved, plant]]):
        sink.process.write_config({"topics": entries, "sinks": {"up": sink.sink}})
        sink.command("reload", group=())
        sink.publish("plant/a", {"n": n})
    sink.command("resume", "up")
    wait_until(lambda: len(rows_of(web)) == 4)
    assert [row["n"] for row in rows_of(web)] == [0, 1, 2, 3]


def test_the_sink_waits_as_long_as_the_server_asks(new_sink, web):
    times = []

    def answer(_):
        times.append(time.monotonic())
        return (429, {"Retry-After": "1"}) if len(times) == 1 else (204, {})

    web.answer = answer
    new_sink(http={"url": web.url}).publish("plant/a", 1)
    wait_until(lambda: web.taken)
    assert times[1] - times[0] >= 1  # `backoff` alone is at most 100 ms


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("120", 120),
        ("Fri, 18 Dec 2026 05:00:30 GMT", 30),
        ("Fri, 18 Dec 2026 04:00:00 GMT", 0),
        ("Fri, 18 Dec 99999 05:00:00 GMT", 0),
        ("9" * 5000, MAX_RETRY_AFTER_S),
        *((value, 0) for value in ("", "-5", "soon", "nan")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after_is_seconds_or_a_date(value, seconds):
    assert retry_after_s({"Retry-After": value, "Date": "Fri, 18 Dec 2026 05:00:00 GMT"}) == seconds


@pytest.mark.parametrize("target", ["http", "influxdb"])
def test_a_private_authority_needs_its_cafile(new_sink, tmp_path, target):
    authority = Authority(tmp_path)
    with WebServer(authority.server()) as web:
        web.answer = lambda _: (204, {})
        sink = new_sink(**{target: {"url": web.url}})
        sink.publish("plant/a", 1)
        assert "`cafile`" in sink.wait_for(lambda status: status["error"])["error"]
        assert not web.requests
        sink.reload(**{target: {"url": web.url, "cafile": str(authority.cafile)}})
        assert sink.wait_until_sent()["acknowledged"] == len(web.taken) == 1
