"""Refused messages wait or become dead letters, in any number, and each topic stays in order."""

import asyncio
import random
import re

import pytest
from hypothesis import given, strategies as st

from highway.forwarding.offsets import PAGE, OffsetSet
from highway.forwarding.policy import POLICY, SendFailure
from highway.forwarding.readers import RangeReader, SourceTrack
from highway.forwarding.sources import QueueSource
from tests.harness.broker_process import ROOT
from tests.harness.depth import seeds

OFFSETS = st.builds(lambda page, near: max(0, page * PAGE + near), st.integers(0, 3), st.integers(-3, 3))


@pytest.mark.slow
@given(st.sets(OFFSETS), OFFSETS, OFFSETS)
def test_a_set_of_offsets_behaves_like_a_set_and_comes_back_from_its_stored_form(added, start, end):
    offsets, loaded = OffsetSet(), OffsetSet()
    for offset in added:
        offsets.add(offset, "größer")
    left = sorted(added - set(range(start, end)))
    assert offsets.remove_range(start, end) == len(added) - len(left)
    for page, value in offsets.take_changes():
        if value is not None:
            loaded.load(page, value)
    found = [(offset, reason) for first, last, reason in loaded.runs() for offset in range(first, last + 1)]
    assert (found, len(loaded)) == ([(offset, "größer") for offset in left], len(left))
    assert loaded.first_from(start) == min((offset for offset in left if offset >= start), default=None)


def new_track(ready):
    track = SourceTrack(QueueSource("queue"), ready.setdefault)
    track.ranges.append(RangeReader(track, 0, 0))
    track.source.on_advance.add(track.wake_ranges)
    return track


@pytest.mark.parametrize("seed", seeds(10))
def test_each_topic_arrives_once_and_in_order_while_rules_change_and_the_link_fails(seed):
    chance, ready, arrived, denied = random.Random(seed), {}, [], set()
    track, topics = new_track(ready), [b"a", b"b", b"c", b"d"]

    async def send_some():
        reader = chance.choice(list(ready))
        del ready[reader]
        for offset, _, _, topic, _, _ in await reader.read(chance.randint(1, 5)):
            ready[reader] = None
            if chance.random() < 0.1:
                reader.unread(offset)
                break
            if topic in denied:
                track.refusals.refuse(offset, topic, SendFailure.CORRECTABLE, "denied")
            else:
                track.refusals.accepted(offset, topic)
                arrived.append((topic, offset))

    async def run():
        for _ in range(500):
            track.source.append(0, 0, chance.choice(topics), b"", b"")
            if chance.random() < 0.1:
                denied.symmetric_difference_update([chance.choice(topics)])
            if chance.random() < 0.2:
                chance.choice([track.retry.probe] * 4 + [track.retry.postpone_probes, track.retry.send_everything])()
            if chance.random() < 0.7:
                await send_some()
        denied.clear()
        for _ in range(3):  # the first may only end the current pass, and the second one that was postponed
            track.retry.probe()
            while ready:
                await send_some()

    asyncio.run(run())
    expected = sorted((record[3], record[0]) for record in track.source.records.values())
    assert (sorted(arrived, key=lambda message: message[0]), track.lag) == (expected, 0)


def test_deleted_messages_are_counted_once_while_nothing_is_read():
    track = new_track({})
    for _ in range(10):
        track.source.append(0, 0, b"t", b"", b"")
    (reader,) = track.ranges
    asyncio.run(reader.read(4))
    track.refusals.refuse(0, b"t", SendFailure.UNFIT, "too large")
    track.refusals.refuse(1, b"t", SendFailure.CORRECTABLE, "denied")
    reader.hold("on its way", 3)
    for offset in range(7):
        del track.source.records[offset]
    track.count_deleted()
    assert (track.lost, track.lag) == (5, 3)  # 0, 1, 4, 5 and 6
    reader.rewind()
    track.count_deleted()
    assert (track.lost, track.lag) == (6, 3)


def test_the_guide_has_the_table_of_the_policy():
    guide = (ROOT / "docs" / "bridges.md").read_text("utf-8")
    for failure, actions in POLICY.items():
        (row,) = re.findall(rf"^\| {failure.value} \|.*", guide, re.MULTILINE)
        assert re.findall(r"\*\*(.+?)\*\*", row) == [action.value for action in dict.fromkeys(actions)]


def test_more_refused_topics_than_the_table_has_capacity_for_hold_up_no_other_and_all_arrive(monkeypatch):
    monkeypatch.setattr("highway.forwarding.refusals.MAX_BLOCKED", 2)
    ready, arrived = {}, []
    track = new_track(ready)

    async def send(allowed):
        track.retry.probe()
        while ready:
            reader, _ = ready.popitem()
            for offset, _, _, topic, _, _ in await reader.read(1):
                ready[reader] = None
                if topic in allowed:
                    track.refusals.accepted(offset, topic)
                    arrived.append(offset)
                else:
                    track.refusals.refuse(offset, topic, SendFailure.CORRECTABLE, "denied")
                assert len(track.refusals.blocked) <= 2

    for topic in (b"a", b"b", b"c", b"d", b"e", b"d"):
        track.source.append(0, 0, topic, b"", b"")
    for allowed, offsets in (b"e", [4]), (b"", []), (b"d", [3, 5]), (b"abc", [0, 1, 2]):
        arrived.clear()
        asyncio.run(send(allowed))
        assert arrived == offsets
    assert track.lag == 0
