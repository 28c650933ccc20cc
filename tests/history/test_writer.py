"""When the writer of history writes, what waits for it, and what it makes of losses, damage and wrong clocks."""

import asyncio
import json
import random
import tracemalloc
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from highway.descriptions import Description
from highway.errors import StorageError
from highway.history import histories, spans, topic_blocks
from highway.history.running import last_mark
from highway.history.writer import Writer
from highway.readings.blocks import head_of
from highway.readings.decoding import as_columns
from highway.server.health import losses
from highway.storage import LogSettings
from tests.harness.timing import PATIENCE_S
from tests.history.simulated_site import DAY_S, HISTORY, LOG, Site
from tests.storage.harness import SMALL


def with_site(**options):
    """Run a test that is a coroutine with a started `Site`."""

    def decorate(test):
        async def run():
            site = Site(**options).start()
            await site.look()
            try:
                await test(site)
            finally:
                await site.stop_writers()

        def run_in_loop():
            asyncio.run(run())

        return run_in_loop

    return decorate


def publish(site, count, topics=1, noise_bytes=0):
    """Store numbered readings with the time of the clock."""
    rng, first = random.Random(site.log(LOG).log_end_offset), site.log(LOG).log_end_offset
    for start in range(0, count, 50):
        numbers = range(first + start, first + min(count, start + 50))
        contents = [{"ts": site.clock.now_ms(), "n": n, "noise": rng.randbytes(noise_bytes).hex()} for n in numbers]
        names = [b"site/%d" % (number % topics) for number in numbers]
        site.log(LOG).append(
            names, [0] * len(names), [b""] * len(names), [json.dumps(one).encode() for one in contents]
        )
        site.settle()


async def counts(site):
    in_blocks, in_messages = await site.readings()
    assert set((in_blocks + in_messages).values()) <= {1}
    return in_blocks.total(), in_messages.total()


async def restart(site):
    await site.stop_writers()
    site.close()
    site.start()


async def until_deleted(site, offset, step_s):
    async with asyncio.timeout(PATIENCE_S):
        while site.log(LOG).log_start_offset <= offset:
            site.advance(step_s, step=step_s)
            await site.look()


def problems(site):
    return [text for _, text in site.histories.problems()] + [one.text for one in losses.findings(site.broker.core)]


@pytest.mark.slow
@with_site()
async def test_a_few_readings_wait_for_a_day_and_many_do_not(site):
    publish(site, 10)
    site.pass_time(DAY_S - 1000)
    await site.look()
    assert site.state["lag_records"] == 10
    assert DAY_S - 1000 < site.state["lag_seconds"] < DAY_S
    site.pass_time(1000)
    await site.look()
    assert await counts(site) == (10, 0)

    publish(site, 5000, topics=2)
    await site.until(lambda: not site.state["lag_records"])
    publish(site, 5000, topics=500)  # these would make small blocks
    await site.look(turns=300)
    assert await counts(site) == (5010, 5000)


@with_site()
async def test_the_writer_sleeps_until_messages_can_make_a_span_due(site):
    looks = []
    follow = Writer.follow
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(histories, "_INTERVAL_S", 0)  # a writer that polls would now do so in each turn
        patch.setattr("highway.history.writer._LONGEST_REST_S", DAY_S)
        await site.look()
        patch.setattr(Writer, "follow", lambda writer: looks.append(1) or follow(writer))
        await site.turns(100)
        assert not looks

        for _ in range(300):
            publish(site, 1)
            await site.turns(4)
        assert 0 < len(looks) < 50

        publish(site, 5000)
        await site.turns(2000)
        assert not site.state["lag_records"]


@with_site()
async def test_a_burst_is_written_when_it_has_ended(site):
    publish(site, 5000, topics=20)
    await site.look(turns=300)
    assert site.state["lag_records"] == 5000

    site.advance(3, step=3)
    await site.until(lambda: not site.state["lag_records"])


@with_site()
async def test_retention_waits_for_the_writer_and_holds_up_no_other_log(site):
    site.storage.change_logs([LogSettings("other", retention_ms=DAY_S * 1000)])
    site.store("other", b"1")
    publish(site, 200)
    site.pass_time(60)

    site.pass_time(10 * DAY_S)  # the writer gets no turn
    assert (len(site.contents(LOG)), len(site.contents("other"))) == (200, 0)

    await site.until(lambda: not site.state["lag_records"])
    site.pass_time(60)
    assert not site.contents(LOG)
    assert await counts(site) == (200, 0)


@with_site(history=None)
async def test_one_restart_may_add_the_history_and_shorten_the_retention(site):
    publish(site, 200)
    site.pass_time(DAY_S)
    site.history_keys["history"], site.log_keys["retention_ms"] = "3650d", 1000

    await restart(site)
    site.pass_time(60)
    await site.until(lambda: not site.state["lag_records"])
    site.pass_time(60)

    assert not site.contents(LOG)
    assert await counts(site) == (200, 0)


@pytest.mark.slow
@with_site()
async def test_the_writer_comes_before_a_size_limit_and_counts_what_that_takes_first(site):
    site.log_keys["retention_bytes"] = 20_000
    site.reload()
    for _ in range(12):
        publish(site, 100, noise_bytes=20)
        await site.look(turns=100)
        site.pass_time(1)
    assert site.log(LOG).log_start_offset
    assert (sum(await counts(site)), site.state["lost"]) == (1200, 0)

    async with site.histories._one_span:  # another writer takes too long
        publish(site, 2000, noise_bytes=20)
        await until_deleted(site, 2200, step_s=100)
    await site.write_all()
    await restart(site)

    assert site.state["lost"] == 3200 - sum(await counts(site)) > 1000
    assert problems(site) == [
        f"The history of log site lacks {site.state['lost']:,} messages, deleted or damaged before it had them"
    ]
    site.pass_time(DAY_S)
    assert not problems(site)


@with_site()
async def test_a_size_limit_waits_for_the_readings_that_it_would_take(site):
    site.log_keys["retention_bytes"] = 20_000
    site.reload()
    publish(site, 2000, noise_bytes=20)
    site.pass_time(1)
    await site.until(lambda: not site.state["lag_records"])
    await until_deleted(site, 1000, step_s=1)
    assert (sum(await counts(site)), site.state["lost"]) == (2000, 0)


@with_site()
async def test_a_full_disk_does_not_wait_for_the_writer(site):
    publish(site, 200)
    site.pass_time(60)
    site.pass_time(10 * DAY_S)
    publish(site, 5)
    site.fill_disk()
    site.store(LOG, b"x" * 200_000)
    assert site.log(LOG).log_start_offset == 200
    site.pass_time(3 * DAY_S)
    await site.look()
    assert problems(site)[0].startswith("The history of log site can't be written: ")

    site.free_disk()
    site.pass_time(60)
    await site.write_all()

    assert site.state["lost"] == 200
    assert site.state["error"] is None


@with_site()
async def test_retention_waits_for_the_writer_again_when_a_long_fault_of_the_storage_ends(site):
    publish(site, 5)
    site.pass_time(2 * DAY_S)
    site.fill_disk()
    site.store(LOG, b"x" * 200_000)
    for _ in range(2):
        await site.look()
        site.pass_time(3600)
    assert site.state["error"]

    site.free_disk()
    site.pass_time(60)
    site.pass_time(10 * DAY_S)
    await site.write_all()

    assert site.state["lost"] == 0


@with_site()
async def test_retention_waits_for_the_writer_throughout_an_outage_of_the_servers(site):
    publish(site, 5)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(site.storage), "outage", "the servers store nothing")
        patch.setattr(Writer, "follow", AsyncMock(side_effect=StorageError("no connection")))
        for _ in range(3):
            await site.look()
            site.pass_time(5 * DAY_S)
        assert site.state["error"]

    await site.write_all()
    assert await counts(site) == (5, 0)


async def fill_history(site):
    for _ in range(3):
        publish(site, 300, topics=30, noise_bytes=100)
        await site.write_all()
    site.pass_time(60)


def damage(site, share):
    """Change a byte of the history, at a share of its length."""
    segment = site.log(HISTORY).writer.segments[0]
    content = bytearray(site.filesystem.content(segment.path))
    content[int(segment.length * share) - 20] ^= 0x10
    site.filesystem.overwrite(segment.path, bytes(content))


@pytest.mark.slow
@with_site()
async def test_damaged_blocks_are_written_again_while_the_log_has_their_messages(site):
    await fill_history(site)
    damage(site, 0.5)
    await restart(site)

    await site.readings()  # finds the damage
    assert await counts(site) == (300, 600)
    await site.write_all()
    assert await counts(site) == (900, 0)


@with_site()
async def test_damage_to_the_last_mark_spares_the_blocks_of_its_span(site):
    await fill_history(site)
    site.pass_time(10 * DAY_S)
    damage(site, 1)
    await restart(site)

    await site.look(turns=200)

    (gap,) = site.log(HISTORY).gaps
    lost_blocks = gap.to_offset - gap.from_offset - 1
    assert lost_blocks < 15
    assert await counts(site) == (900 - 10 * lost_blocks, 0)


@with_site()
async def test_readings_get_the_dates_of_a_clock_that_is_set_right_later(site):
    site.description = Description()
    site.reload()
    publish(site, 10)
    await site.write_all()

    site.clock.step(3600)
    site.pass_time(1)
    await site.write_all()

    in_blocks, _ = await site.readings()
    assert in_blocks.total() == 10
    assert {time_ms - dict(content)["ts"] for _, time_ms, content in in_blocks} == {3_600_000}


@with_site(history="1d")
async def test_a_history_that_ends_sooner_than_its_messages_hides_none_of_them(site):
    site.log_keys["retention_ms"] = None
    site.reload()
    for day in range(1, 5):
        publish(site, 10)
        await site.write_all()
        site.pass_time(60)
        site.pass_time(0.7 * DAY_S)
        in_blocks, in_messages = await counts(site)
        assert in_blocks + in_messages == 10 * day
    assert in_blocks <= 20


@with_site()
async def test_a_history_outlives_its_key_and_goes_on_when_that_returns(site):
    publish(site, 10)
    await site.write_all()
    site.history_keys["history"] = None
    site.reload()
    publish(site, 5)
    site.pass_time(60)
    site.pass_time(4000 * DAY_S)
    publish(site, 3)
    assert await counts(site) == (10, 3)

    site.history_keys["history"] = "unlimited"
    site.reload()
    await site.write_all()
    assert (await counts(site), site.state["lost"]) == ((13, 0), 5)


@pytest.mark.slow
@with_site(history_bytes="1MiB", settings=replace(SMALL, memory_budget=1 << 26))
async def test_the_size_limit_of_a_history_is_kept_and_reported(site):
    for _ in range(4):
        publish(site, 50, topics=50, noise_bytes=7000)
        await site.write_all()
        site.pass_time(60)

    assert site.state["bytes"] <= 1 << 20
    assert problems(site)[0].startswith("A size limit deletes the readings that were stored first")
    assert sum(await counts(site)) == 200


@pytest.mark.slow
@with_site()
async def test_a_mark_stays_small_however_many_spans_the_log_has(site):
    for _ in range(100):
        publish(site, 2)
        await site.write_all()

    assert len((await site.finish(last_mark(site.log(HISTORY)))).spans) <= 32
    assert await counts(site) == (200, 0)


@pytest.mark.slow
def test_many_topics_long_texts_and_new_keys_fill_a_span_by_their_bytes(monkeypatch):
    monkeypatch.setattr(spans, "MAX_BYTES", 1 << 18)
    monkeypatch.setattr(spans, "MAX_PACKED_BYTES", 1 << 15)
    monkeypatch.setattr(spans, "MAX_LOOSE_BYTES", 1 << 16)
    monkeypatch.setattr(topic_blocks, "MAX_PARSED_BYTES", 1 << 20)
    shapes = [
        lambda number: (b"site/%d" % number, b"1"),
        lambda number: (b"site/%s%d" % (b"x" * 5000, number), b"1"),
        lambda number: (b"site/1", b'"%s"' % (b"%d" % number * 2000)),
        lambda number: (b"site/1", b'{"k%d":{"m%d":1}}' % (number, number)),
    ]
    for shape in shapes:
        tracemalloc.start()
        messages = spans.SpanMessages(Description(), 0)
        while not messages.is_full:
            records = [
                (0, 0, 5, topic, b"", payload)
                for topic, payload in map(shape, range(len(messages), len(messages) + 20))
            ]
            list(messages.add(as_columns(records), slice(None)))
        count = len(messages)
        assert sum(head_of(block[1]).readings for block in messages.blocks(int) if block) == count
        peak_bytes = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak_bytes < 2 << 20


@with_site()
async def test_a_history_and_a_retention_of_a_second_delete_everything_within_two_minutes(site):
    await fill_history(site)
    publish(site, 10)
    site.history_keys["history"], site.log_keys["retention_ms"] = "1s", 1000
    site.reload()

    for _ in range(60):
        site.advance(2, step=1)
        await site.look(turns=10)

    assert await counts(site) == (0, 0)
    assert [site.log(name).totals().records for name in (LOG, HISTORY)] == [0, 0]
    assert site.state["bytes"] < 1000


@with_site()
async def test_time_keys_that_change_back_while_a_span_is_written_again_lose_nothing(site):
    for _ in range(3):
        publish(site, 100)
        await site.write_all()
        site.pass_time(60)
        site.pass_time(DAY_S)
    before, site.description = site.description, Description()
    site.reload()
    site.histories.wake()
    await site.turns(4)  # the first span is being written

    site.description = before
    site.reload()
    site.pass_time(10 * DAY_S)
    await site.write_all()

    assert (await counts(site), site.state["lost"]) == ((300, 0), 0)


@with_site()
async def test_a_writer_that_does_not_advance_needs_attention(site):
    publish(site, 10)
    await site.look()
    site.pass_time(2 * DAY_S)
    assert problems(site) == ["The history of log site is 10 messages behind, and doesn't advance"]

    await site.write_all()
    assert not problems(site)
