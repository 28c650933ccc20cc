"""A resent reading of a dated list counts once, wherever it is stored, and nothing else is taken for a repeat."""

import asyncio
import json

import pytest

from tests.history.answers import chart, copy_files, query
from tests.history.held_site import FIRST_MS, running_site
from tests.history.simulated_site import LOG

pytestmark = pytest.mark.slow


def item(second, v):
    return {"ts": FIRST_MS + 1000 * second, "v": v}


def listed(*items, **beside):
    return {"data": [item(*one) for one in items], **beside}


UNEQUAL_LISTS = [listed(*[(3 * number + at, 1) for at in range(1 + 2 * (number % 2))]) for number in range(130)]


async def answers(site, folder):
    """Return the sum and the last value of the API, after checking that SQL has the same sum."""
    found = [await chart(site, topic="a", field="v", aggregate=one) for one in ("sum", "last")]
    total, last = (one["series"][0]["points"][0]["value"] for one in found)
    copy_files(site, folder)
    assert query(folder, "select sum(v) from readings")[0] == [(total,)]
    return total, last


@pytest.mark.parametrize("spans_end_after", [(), (0,), (0, -1), (-1,)], ids=str)
@pytest.mark.parametrize(
    ("messages", "total", "last"),
    [
        pytest.param([listed((1, 1), (2, 2.5))] * 3, 3.5, 2.5, id="resent"),
        pytest.param([listed((1, 1), (2, 1)), listed((3, 1), (4, 2))] * 2, 5, 2, id="two in flight"),
        pytest.param([listed((1, 1), (2, 1)), listed((1, 1), (2, 1), (3, 2))], 4, 2, id="resent with the next"),
        pytest.param([listed((1, 1), (1, 1), (2, 1))] * 2, 3, 1, id="equal items of one list"),
        pytest.param([listed((1, 1), (2, 1)), listed((2, 1), (3, 1))], 4, 1, id="a second's events in two lists"),
        pytest.param([listed((1, 1), (2, 1)), listed((2, 1))], 3, 1, id="a second's last event alone"),
        pytest.param([item(1, 1)] * 2, 2, 1, id="only single events"),
        pytest.param([listed((1, 1), id=1), listed((1, 1), id=2)], 2, 1, id="two devices"),
        pytest.param([listed((1, 20)), listed((1, 25)), listed((1, 20))], 65, 20, id="revised and restored"),
        pytest.param([listed((0, 5)), item(1, 1), item(1, 1)], 7, 1, id="single events"),
        pytest.param([{"data": [{"v": 1}]}] * 2, 2, 1, id="no timestamps"),
    ],
)
def test_only_a_resent_item_counts_once(tmp_path, messages, total, last, spans_end_after):
    async def run():
        async with running_site("3650d", readings="data") as site:
            for number, message in enumerate(messages):
                site.store(LOG, json.dumps(message).encode(), topic=b"a")
                if number in spans_end_after or number - len(messages) in spans_end_after:
                    await site.write_all()
            assert site.log(LOG).high_watermark == len(messages)
            return await answers(site, tmp_path / "copy")

    assert asyncio.run(run()) == (total, last)


@pytest.mark.parametrize("has_history", [False, True])
@pytest.mark.parametrize(
    ("messages", "total"),
    [
        pytest.param([listed((1, 1)), listed((2, 1))] * 2, 2, id="lists of one item"),
        pytest.param([listed((1, 1)), listed((1, 1), (2, 1))], 2, id="one item, resent with the next"),
        pytest.param([*UNEQUAL_LISTS, UNEQUAL_LISTS[-90]], 260, id="after more lists than are compared"),
        pytest.param([listed((1, 1), (2, 1), (5, 1)), listed((1, 1), (2, 1), (4, 1))], 6, id="two lanes without an id"),
    ],
)
def test_within_a_span_whole_lists_are_compared(tmp_path, messages, total, has_history):
    async def run():
        async with running_site("3650d", readings="data") as site:
            site.store(LOG, *(json.dumps(message).encode() for message in messages), topic=b"a")
            if has_history:
                await site.write_all()
            return await answers(site, tmp_path / "copy")

    assert asyncio.run(run()) == (total, 1)


def test_equal_items_of_one_list_count_although_they_fill_several_blocks(tmp_path):
    async def run():
        async with running_site("3650d", readings="data") as site:
            site.store(LOG, json.dumps(listed(*[(1, 1)] * 2100)).encode(), topic=b"a")
            await site.write_all()
            return await answers(site, tmp_path / "copy")

    assert asyncio.run(run()) == (2100, 1)
