"""The usual interval of a topic, and the limits of the tables."""

import pytest

from highway.broker import devices
from highway.broker.devices import Devices, Refusal
from highway.broker.extensions.bridging import Trail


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
        known.note_messages([b"a"], "probe", round(second * 1000))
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
    known.note_messages([b"x" * 1000, b"a", b"b", b"c"], "probe", 0)
    for client_id in ("a", "b", "a", ""):
        known.note_refusal(client_id, Refusal(0, "banned", "192.0.2.1:5"))
    assert (list(known.topics), list(known.refusals)) == ([b"a", b"b"], ["a", "192.0.2.1"])
