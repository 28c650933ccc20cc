"""The worked examples of held values in docs/queries.md. test_dropouts.py runs those of counters."""

import asyncio
import json
from urllib.parse import parse_qsl

from highway.server.http.routes import history
from tests.harness.guides import table_rows
from tests.history.answers import chart
from tests.history.held_site import FIRST_MS, HOUR_MS, running_site
from tests.history.reports.recipes import GUIDE
from tests.history.simulated_site import LOG


def daily_points(readings, parameters, **keys):
    """Return the points of two days, for an `only_changes` sensor's readings of the form (hour, value)."""
    asked = {"topic": "oven/1", "field": "v", "step": "1d", "from": "2025-01-01", "until": "2025-01-03"}

    async def run():
        async with running_site(only_changes=True, **keys) as site:
            payloads = [json.dumps({"ts": FIRST_MS + int(hour * HOUR_MS), "v": v}).encode() for hour, v in readings]
            site.store(LOG, *payloads, topic=b"oven/1")
            return await chart(site, history.history, **asked, **dict(parse_qsl(parameters)))

    return asyncio.run(run())


def test_the_oven_has_the_values_of_the_manual():
    rows = table_rows(GUIDE, "parameters")
    assert len(rows) == 5
    for parameters, value, _ in rows:
        assert daily_points([(-5, 80), (18, 0)], parameters.strip("`"))[0]["value"] == int(value), parameters


def test_a_silent_machine_runs_for_silent_after_and_then_has_no_point():
    assert "That day has 10.25 `hours`, and 13.75 unknown hours" in GUIDE
    readings = [(tenth / 10, True) for tenth in range(101)]
    (point,) = daily_points(readings, "aggregate=hours", silent_after="15m")
    assert (point["value"], point["unknown_ms"]) == (10.25, 13.75 * HOUR_MS)
