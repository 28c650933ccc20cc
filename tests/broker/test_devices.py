"""The usual interval of a topic, and the limits of the tables."""

import pytest

from highway.broker import devices
from highway.broker.devices import Device, Devices, Refusal
from highway.broker.extensions.bridging import Trail
from highway.broker.logs import routing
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
        known.add_bundle([b"a"], [Trail(1, original_ms).encode()], "gateway", 90_005)
    for found in known.take_bundles():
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
    assert (router.checked_route(b"a"), router.checked_route(unlisted.topic_name)) == (record, None)
