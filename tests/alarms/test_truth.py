"""An all-clear is true, and comes in time, whatever the sensors and a mosquitto gateway do."""

import json

import pytest

from highway.mqtt import V311, ConnectPacket
from tests.alarms.cold_store import MINUTE_MS, cold
from tests.alarms.plant import run_seed
from tests.harness import packets
from tests.harness.depth import seeds


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(16))
def test_alarms_agree_with_what_the_sensors_really_measure(tmp_path, seed):
    plant = run_seed(tmp_path, seed)
    assert sum(map(len, plant.sent.values())) > 2


@pytest.mark.parametrize(
    ("has_timestamp", "expected"), [(True, []), (False, [("ok", -20)])], ids=["a copy", "maybe a new reading"]
)
def test_a_retained_copy_with_a_timestamp_confirms_no_all_clear(site, has_timestamp, expected):
    def connect_and_forward(payload):
        gateway = site.harness.unsettled(ConnectPacket(V311, "site7", is_bridge=True).encode())
        site.harness.settle()
        gateway.send(packets.publish("cold/1", json.dumps(payload).encode(), retain=True)).drop()

    site.reload(cold(above=-15, **{"for": "1m"}))
    site.temps(-3, -3)
    assert site.changes() == [("above", -3)]
    last_words = {"temp": -20} | ({"at": site.now_ms()} if has_timestamp else {})
    connect_and_forward(last_words)
    site.harness.advance(600)
    connect_and_forward(last_words)
    assert site.changes() == expected


def test_a_backlog_that_follows_a_repeated_reading_counts_towards_missing(site):
    site.reload(cold(above=-15))
    site.temps(-20, -20, -20, None)
    site.harness.advance(3600)
    site.send("cold/1", {"temp": None, "at": site.yesterday_ms + 3 * MINUTE_MS})
    site.temps(*[None] * 9, minute=4)
    assert site.changes() == [("missing", None)]
