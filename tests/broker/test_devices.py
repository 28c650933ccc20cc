"""The usual interval of a topic, and the limits of the tables."""

import math
from functools import partial
from itertools import groupby

import pytest

from highway.broker import devices
from highway.broker.devices import Device, Devices
from highway.broker.extensions.bridge_properties import Trail
from highway.broker.logs import router as routing
from highway.broker.refusals import Refusal
from tests.broker.harness import BrokerHarness
from tests.harness import packets


@pytest.mark.parametrize(
    ("seconds", "interval_ms"),
    [
        ([0], None),
        ([0, 2], 2000),
        ([0, 60, 120, 90_000, 90_060], 60_000),
        ([0, 60, 120, 121, 180, 240], 60_000),
        ([9000, 0, 60], 60_000),
        ([tenth / 10 for tenth in range(300)], 100),
    ],
)
def test_the_usual_interval_ignores_outages_repetitions_and_a_clock_that_is_set_back(seconds, interval_ms):
    known = Devices()
    for second in seconds:
        known.note_messages([Device(b"a")], "probe", round(second * 1000))
    assert known.topics[b"a"].interval_ms == interval_ms


def test_a_backlog_after_a_live_message_does_not_make_a_topic_older():
    known = Devices()
    for original_ms in (90_000, 1000):
        known.bundles.add([b"a"], [Trail(1, original_ms).encode()], "gateway", 90_005)
    for found in known.bundles.take():
        known.note_dated(*found)
    assert known.topics[b"a"].last_ms == 90_000


def test_invented_names_do_not_grow_the_tables(monkeypatch):
    monkeypatch.setattr(devices, "MAX_TOPICS", 2)
    monkeypatch.setattr(devices, "MAX_REFUSALS", 2)
    known = Devices()
    known.note_messages(map(Device, [b"x" * 1000, b"a", b"b", b"c"]), "probe", 0)
    for client_id in ("a", "b", "a", ""):
        known.note_refusal(client_id, Refusal(0, "banned", "192.0.2.1:5"))
    assert (list(known.topics), list(known.refusals)) == ([b"a", b"b"], ["a", "192.0.2.1"])


def test_routing_and_the_list_share_one_record_that_outlasts_the_table_of_routes(tmp_path, monkeypatch):
    harness = BrokerHarness(tmp_path)
    router, known = harness.broker.router, harness.broker.core.devices
    known.merge(Device(b"a", harness.clock.now_ms() - 60_000, "earlier", harness.clock.now_ms() - 60_000))
    harness.connect("probe").send(packets.publish("a", b"1"))
    record = router.route(b"a")
    assert known.topics[b"a"] is record
    assert (record.client_id, record.interval_ms) == ("probe", 60_000)
    router.clear()
    assert record.feed is None
    assert router.route(b"a") is record
    monkeypatch.setattr(routing, "MAX_ROUTE_BYTES", 0)
    unlisted = router.route(b"b")
    router.route(b"c")
    assert (router.route_in_use(b"a"), router.route_in_use(unlisted.topic_name)) == (record, None)


def wakes(count, size, pause_s):
    """Return the seconds of the messages of a sensor that sends a batch every 15 minutes."""
    return [900 * wake + number * pause_s for wake in range(count) for number in range(size)]


def noted(seconds, client_id="probe"):
    known = Devices()
    for second in seconds:
        known.note_messages([Device(b"a")], client_id, round(second * 1000))
    return known


def read_in_blocks(seconds, *, newest_first, known=None):
    """Return the list that is made of a log, whose blocks have the messages of two seconds each."""
    known = known or Devices()
    blocks = [list(block) for _, block in groupby(seconds, lambda second: second // 2)]
    for block in reversed(blocks) if newest_first else blocks:
        known.merge(noted([second + 0.002 for second in block], "").topics[b"a"])
    return known


WAYS = {
    "from a client": noted,
    "from another node": partial(read_in_blocks, newest_first=False),
    "from this node and its log": lambda seconds: read_in_blocks(seconds, newest_first=False, known=noted(seconds)),
    "after a crash": partial(read_in_blocks, newest_first=True),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("size", "pause_s"), [(1, 0), (5, 0.3), (50, 0)])
def test_a_sensor_that_sends_in_batches_is_overdue_after_three_missed_wakes(way, size, pause_s):
    device = WAYS[way](wakes(5, size, pause_s)).topics[b"a"]
    assert device.interval_ms == pytest.approx(900_000, abs=10)
    assert device.overdue_after_ms == pytest.approx(2_700_000, abs=30)


@pytest.mark.parametrize("way", ["from a client", "from another node"])
@pytest.mark.parametrize(("size", "pause_s"), [(60, 1), (8, 12)])
def test_a_long_batch_does_not_hide_the_pauses(way, size, pause_s):
    for count in range(3, 9):
        device = WAYS[way](wakes(count, size, pause_s)).topics[b"a"]
        assert (device.overdue_after_ms or math.inf) > 2 * 900_000
    assert device.interval_ms == pytest.approx(900_000, abs=10)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    "seconds", [[0, 1], [0, 0.3, 0.6, 0.9], [0, 60, 120], [0, 20, 500, 530, 4000, 4100], [0, 1, 600, 601, 7000, 7001]]
)
def test_commands_have_no_rhythm_and_are_never_overdue(way, seconds):
    assert WAYS[way](seconds).topics[b"a"].overdue_after_ms is None


@pytest.mark.parametrize("seconds", [[0, 61, 119, 182], [0, 60, 180, 240, 300], [0, 60, 120, 180, 90_000]])
def test_jitter_a_lost_message_and_an_outage_keep_the_rhythm(seconds):
    assert noted(seconds).topics[b"a"].overdue_after_ms == pytest.approx(180_000, rel=0.05)
