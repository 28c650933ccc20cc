"""Charts don't delay the lists that show states and alarms."""

import asyncio
import contextlib
import http.client
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from highway.embedding import Broker
from highway.server.http.api import MAX_QUERIES
from highway.server.http.routes import history, published
from tests.harness.broker_process import free_port, wait_until
from tests.harness.http import request
from tests.harness.publisher import publish_all
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

TOPICS = [{"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": 5}}}}]


def test_last_values_are_found_while_charts_take_all_their_slots(monkeypatch):
    reading, may_read, read = [], threading.Event(), history._Query._read

    async def slow_read(query, look_back_ms):
        reading.append(query)
        await asyncio.get_running_loop().run_in_executor(pool, may_read.wait)
        return await read(query, look_back_ms)

    def get(path):
        return request(port, f"/api/v1/{path}").json()

    monkeypatch.setattr(history._Query, "_read", slow_read)
    port = free_port()
    with Broker({"http": {"port": port}, "topics": TOPICS}) as broker, ThreadPoolExecutor(2 * MAX_QUERIES) as pool:
        publish_all(broker.port, "cold/a", [b'{"temp": 7}'])
        wait_until(lambda: get("alarms")["total"])
        charts = [pool.submit(get, "series?topic=cold/a") for _ in range(MAX_QUERIES)]
        try:
            wait_until(lambda: len(reading) == MAX_QUERIES)
            assert get("alarms?current=true")["alarms"][0]["current"]["value"] == 7
            assert get("sensors")["sensors"][0]["values"][0]["value"] == 7
            assert get("values?topic=cold/a")["values"][0]["value"] == 7
            assert not any(chart.done() for chart in charts)
        finally:
            may_read.set()


def test_downloads_that_nobody_reads_give_their_slots_back_and_end_with_an_error(monkeypatch):
    monkeypatch.setattr(published, "MAX_STALL_S", 0.1)
    port = free_port()
    with Broker({"http": {"port": port}, "topics": TOPICS}) as broker, contextlib.ExitStack() as stack:
        publish_all(broker.port, "cold/a", [b"x" * 250_000] * 80)  # more than the sockets hold
        downloads = []
        for _ in range(2 * MAX_QUERIES):  # the later ones start only when the broker has dropped the earlier ones
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
            stack.callback(connection.close)
            connection.request("GET", "/api/v1/published?topic=cold/a&field=.")
            downloads.append(connection.getresponse())
        with pytest.raises((http.client.IncompleteRead, ConnectionError)):
            downloads[0].read()
