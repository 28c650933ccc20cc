"""A Last Will doesn't end a value that its device has reported afterwards, wherever the two are stored."""

import asyncio
import json
from itertools import product

import pytest

from highway.broker.extensions.bridge_properties import FLAG_WILL
from highway.readings import runs
from highway.readings.wills import with_wills_first
from highway.storage import Durability
from tests.history.answers import chart
from tests.history.held_site import running_site
from tests.history.simulated_site import LOG

RUNS = {"online": True, "v": 1}
OFFLINE = {"online": False}
# Where the readings before and after the cut are stored when the chart is read.
PLACES = ["one run", "two runs", "one block", "two blocks", "block and messages"]


class Press:
    def __init__(self, site, place):
        self._site, self._place = site, place

    def _store(self, flags, content):
        payload = json.dumps(content).encode()
        self._site.log(LOG).append([b"press"], [flags], [b""], [payload], Durability.FAST, ())
        self._site.settle()

    def wait(self, seconds):
        self._site.clock.advance(seconds)

    def send(self, content, behind_s=0):
        self._store(1, {"ts": self._site.clock.now_ms() - behind_s * 1000, **content})

    def will(self, content, after_s=600, flags=1 | FLAG_WILL):
        self.wait(after_s)
        self._store(flags, content)

    async def cut(self):
        if self._place in ("two blocks", "block and messages"):
            await self._site.write_all()


def hours(story, place, monkeypatch, **query):
    """Return the run time of a press that starts to run, lives through `story`, and then says nothing for 30 hours."""
    if place == "two runs":
        monkeypatch.setattr(runs, "MAX_READINGS", 2)

    async def run():
        async with running_site("1y" if "block" in place else None, only_changes=True) as site:
            press = Press(site, place)
            press.send(RUNS)
            await story(press)
            if place in ("one block", "two blocks"):
                await site.write_all()
            press.wait(30 * 3600)
            return await chart(site, topic="+", field="v", aggregate="hours", **query)

    return sum(point["value"] for series in asyncio.run(run())["series"] for point in series["points"])


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(
    "will", [OFFLINE, {"online": False, "v": 0}, {"online": False, "ts": 1_700_000_000_000}, {"v": None}, "offline"]
)
def test_a_return_that_is_dated_before_the_will_ends_the_outage(will, place, monkeypatch):
    async def story(press):
        press.will(will)
        await press.cut()
        press.send(RUNS, behind_s=2)

    assert hours(story, place, monkeypatch) == pytest.approx(30 + 600 / 3600)


@pytest.mark.parametrize("place", PLACES)
def test_a_will_from_another_broker_is_recognised_by_its_payload(place, monkeypatch):
    async def story(press):
        press.will(OFFLINE, flags=1)
        await press.cut()
        press.send(RUNS, behind_s=2)

    assert hours(story, place, monkeypatch, **{"from": "8h"}) == 8


@pytest.mark.parametrize("place", PLACES)
def test_two_wills_stay_before_a_return_in_two_messages(place, monkeypatch):
    async def story(press):
        press.will(OFFLINE)
        press.will(OFFLINE, after_s=1)
        await press.cut()
        press.send({"v": 1}, behind_s=5)
        press.send({"online": True}, behind_s=4)

    assert hours(story, place, monkeypatch, **{"from": "8h"}) == 8


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "start_s"), list(product(["one run", "two blocks"], [-1, 1, 86_400, 86_402, 107_000]))
)
def test_the_range_or_a_stage_of_the_search_may_begin_between_the_two(place, start_s, monkeypatch):
    """The will is at 0 s, and the return arrives at 3 s. The first stage begins a day before the range."""

    async def story(press):
        press.will(OFFLINE)
        await press.cut()
        press.wait(3)
        press.send(RUNS, behind_s=5)

    length_s = 30 * 3600 + 3 - start_s
    assert hours(story, place, monkeypatch, **{"from": f"{length_s}s"}) == pytest.approx(length_s / 3600)


@pytest.mark.parametrize("place", ["one run", "one block"])
def test_a_clock_that_is_minutes_behind_is_tolerated_within_a_run(place, monkeypatch):
    async def story(press):
        press.will(OFFLINE)
        press.send(RUNS, behind_s=300)

    assert hours(story, place, monkeypatch, **{"from": "8h"}) == 8


@pytest.mark.parametrize("place", PLACES)
def test_a_will_ends_a_value_that_was_stored_before_it(place, monkeypatch):
    async def story(press):
        press.wait(598)
        press.send(RUNS)
        await press.cut()
        press.will(OFFLINE, after_s=2)

    assert hours(story, place, monkeypatch) == pytest.approx(600 / 3600)


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize(("outage_s", "behind_s"), [(0, 630), (7200, 7500)])
def test_backfill_does_not_undo_a_will(outage_s, behind_s, place, monkeypatch):
    async def story(press):
        press.will(OFFLINE)
        await press.cut()
        press.wait(outage_s)
        press.send(RUNS, behind_s=behind_s)

    assert hours(story, place, monkeypatch, **{"from": "8h"}) == 0


@pytest.mark.parametrize("place", PLACES)
def test_a_death_that_the_device_has_dated_keeps_its_time(place, monkeypatch):
    async def story(press):
        press.wait(600)
        press.send(OFFLINE)
        await press.cut()
        press.send(RUNS, behind_s=2)

    assert hours(story, place, monkeypatch, **{"from": "8h"}) == 0


def test_a_return_is_found_a_minute_before_the_first_value(monkeypatch):
    async def story(press):
        press.will(OFFLINE)
        await press.cut()
        press.send({"online": True}, behind_s=30)
        press.wait(45)
        press.send({"v": 1})

    assert hours(story, "two blocks", monkeypatch, **{"from": "8h"}) == 8


@pytest.mark.parametrize(("arrival_ms", "will_ms"), [(10_000, 8000), (9000, 10_000)])
def test_a_will_moves_only_before_a_reading_that_the_gateway_received_later(arrival_ms, will_ms):
    assert with_wills_first([10_000, 8000], [10_000, arrival_ms], [True, False]) == [will_ms, 8000]
