"""A limit deletes what was announced, and a reading whose message is still in the log reaches the history."""

# ruff: noqa: F811  the fixture `site`

import random
import re

import pytest

from highway.storage.maintenance.maintainer import Maintainer
from tests.history.edited_site import DAY_S, site  # noqa: F401

pytestmark = pytest.mark.slow

PLAIN = {"topic": "room/+", "log": "rooms", "retention": "7d"}
ROOMS = PLAIN | {"history": "10y"}


def publish_large(site, count):
    """Publish readings that take about 10 kB each in the history."""
    noise = random.Random(0).randbytes
    for first in range(0, count, 5):
        site.publish(f"room/{first}", [{"n": first + number, "noise": noise(10_000).hex()} for number in range(5)])


@pytest.mark.parametrize(
    ("entry", "storage"), [(ROOMS | {"history_bytes": "1900KiB"}, {}), (ROOMS, {"max_bytes": "1900KiB"})]
)
def test_a_small_excess_costs_the_announced_small_share(site, entry, storage):
    site.restart(ROOMS)
    publish_large(site, 200)
    site.pass_days(40)

    (announced,) = re.findall(r"about (\d+)% of all", str(site.restart(entry, storage=storage)))
    site.reload(entry, storage=storage, allow_trim=True)
    site.pass_days(8)
    site.pass_days(31)

    assert 0 < int(announced) < 30
    assert 100 - len(site.times()) / 2 == pytest.approx(int(announced), abs=2)


def test_the_announced_share_leaves_out_readings_that_are_already_deleted(site, monkeypatch):
    monkeypatch.setattr(Maintainer, "begin_round", lambda _: None)  # it would free their space at some time
    site.restart(ROOMS)
    publish_large(site, 400)
    site.pass_days(40)
    site.reload(ROOMS | {"history_bytes": "2MiB"}, allow_trim=True)
    site.pass_days(1)
    before = len(site.times())

    (announced,) = re.findall(r"about (\d+)% of all", str(site.restart(ROOMS | {"history_bytes": "1500KiB"})))
    site.reload(ROOMS | {"history_bytes": "1500KiB"}, allow_trim=True)
    site.pass_days(8)

    assert 100 - 100 * len(site.times()) / before == pytest.approx(int(announced), abs=3)

    # Under a high limit, retention counts the whole file. An import must leave space for it.
    site.reload(ROOMS | {"history_bytes": "100MiB"})
    on_disk = site.storage.logs["_history-rooms"].totals().stored_bytes
    assert site.get("imports/target?topic=room/0")["free_bytes"] <= 100 * 2**20 - on_disk


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["reload", "restart"])
@pytest.mark.parametrize("mistake", [{"history": "18m"}, {"history_bytes": "1MiB"}])
def test_a_corrected_limit_gets_the_readings_of_all_stored_messages(site, how, mistake):
    site.restart(ROOMS | mistake)
    publish_large(site, 150)
    site.pass_days(1)
    history = site.storage.logs["_history-rooms"]
    assert history.log_start_offset > 1

    site.restart(ROOMS | mistake)
    site.pass_days(1)
    assert site.storage.logs[history.name].log_end_offset == history.log_end_offset, "the limit is still too low"

    getattr(site, how)(ROOMS)
    site.pass_days(30)
    assert site.get("logs/rooms")["records"] == 0
    assert sorted(site.times()) == list(range(150))
    assert site.get("status")["history"][0]["lost"] == 0


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["reload", "restart"])
@pytest.mark.parametrize("entry", [PLAIN, PLAIN | {"log": "renamed"}])
def test_a_writer_finishes_its_log_and_then_copies_nothing_more(site, how, entry):
    site.restart(ROOMS)
    site.publish("room/1", [{"n": 1}])

    getattr(site, how)(entry)
    site.publish("room/1", [{"n": 2}])
    site.restart(PLAIN)
    site.publish("room/1", [{"n": 3}])
    site.restart(PLAIN, PLAIN | {"topic": "unused", "log": "renamed"})
    site.pass_days(30)
    assert list(site.times()) == [1]
    assert site.get("status")["history"] == []

    site.reload(ROOMS)
    site.publish("room/1", [{"n": 4}])
    site.pass_days(30)
    assert sorted(site.times()) == [1, 4]


def test_messages_that_expire_while_the_history_is_removed_still_reach_it(site):
    site.restart(ROOMS | {"retention": "5m"})
    site.publish("room/1", [{"n": 1}])
    site.stop()
    site.clock.skipped_s += DAY_S
    site.restart(PLAIN | {"retention": "5m"})
    site.pass_days(1)
    assert (site.get("logs/rooms")["records"], list(site.times())) == (0, [1])
