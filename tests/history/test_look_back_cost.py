"""The search for a counter's earlier reading skips the topics that need none."""

import asyncio

import pytest

from highway.history import search
from tests.history.answers import chart
from tests.history.held_site import running_site
from tests.history.simulated_site import DAY_S, LOG
from tests.history.test_chart_cost import work  # noqa: F401  a fixture

pytestmark = pytest.mark.slow


def increases():
    """Return the last hour's growth at a site with a dead, a busy, a new and a returning counter."""

    async def run():
        async with running_site(None, only_changes=False, time_field=None) as site:
            site.log_keys["retention_ms"] = None
            site.reload()
            site.store(LOG, b'{"v": 40}', topic=b"hall/back")
            for day in range(10):
                for topic in b"hall/dead", b"hall/busy":
                    site.store(LOG, *[b'{"v": %d}' % day] * 100, topic=topic)
                site.checkpoint()
                site.clock.advance(DAY_S)
            site.clock.advance(2 * DAY_S)
            site.store(LOG, b'{"v": 20}', topic=b"hall/busy")
            site.clock.advance(7200)
            for topic, values in {b"hall/busy": [21], b"hall/new": [5, 7], b"hall/back": [100]}.items():
                site.store(LOG, *[b'{"v": %d}' % value for value in values], topic=topic)
            site.clock.advance(60)
            return await chart(site, topic="hall/+", field="v", aggregate="increase", **{"from": "1h"})

    return {one["topic"]: one["points"][0]["value"] for one in asyncio.run(run())["series"]}


@pytest.mark.parametrize("lists_topics", [True, False])
def test_only_the_counters_without_an_earlier_reading_are_parsed_further_back(work, monkeypatch, lists_topics):  # noqa: F811
    if not lists_topics:
        monkeypatch.setattr(search, "_MAX_LISTED_TOPICS", 1)
    assert increases() == {"hall/back": 60, "hall/busy": 1, "hall/new": 2}
    assert work["parsed"] < 20
