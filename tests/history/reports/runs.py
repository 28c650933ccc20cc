"""Store the readings of random sensors, and ask for reports: first from the messages, and then from the history."""

import asyncio
import json
import random
import tempfile
import traceback
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path
from statistics import fmean
from unittest.mock import patch

import pytest

from highway.clock import SystemClock
from highway.history.lead_watch import measure_leads
from highway.server.http.routes import history, steps
from tests.history.answers import chart, copy_files, query
from tests.history.held_site import running_site
from tests.history.reports import recipes, sensors, truth
from tests.history.reports.calendars import Calendar
from tests.history.reports.sensors import DAY_MS, HOUR_MS
from tests.history.simulated_site import DAY_S, LOG

QUESTIONS = 12  # for each kind of sensor, and each place where the readings are stored


class Reports:
    """The sensors of one topic entry on a simulated site. A subclass creates them, and checks their reports."""

    def __init__(self, site, rng):
        self.site, self.rng = site, rng
        self.calendar = Calendar(rng, datetime.fromtimestamp(site.clock.now_ms() // 1000, UTC).year + 2)

    async def run(self, folder):
        site = self.site
        site.log_keys["retention_ms"] = None
        site.reload()
        await self._store()
        await self.check(folder)

        site.history_keys["history"] = "3650d"
        # With the longer retention, the newest readings are both in messages and in the history.
        site.log_keys["retention_ms"] = self.rng.choice([4, 14]) * DAY_MS
        site.reload()
        await site.write_all()
        site.pass_time(5 * DAY_S)
        await self._maybe_measure_leads()
        await self.check(folder)

    async def _maybe_measure_leads(self):
        """A release that doesn't measure may have run for any part of the time."""
        if self.rng.random() < 0.7:
            await self.site.finish(measure_leads(self.site.broker.core))

    def arrivals(self):
        """Each reading arrives when it is taken, or up to three days later as backfill."""
        late_share = self.rng.choice([0, 0.1])
        arrivals = []
        for topic, time_ms, content in self.readings():
            delay_ms = self.rng.randrange(3 * DAY_MS) if self.rng.random() < late_share else 0
            arrivals.append((time_ms + delay_ms, topic, json.dumps({"ts": time_ms, **content})))
        return arrivals

    async def _store(self):
        arrivals = sorted(self.arrivals())
        measured_row = self.rng.randrange(len(arrivals))
        for row, (arrival_ms, topic, payload) in enumerate(arrivals):
            if row == measured_row:
                await self._maybe_measure_leads()
            self._wait_until(arrival_ms)
            self.site.store(LOG, payload.encode(), topic=topic.encode())
        self._wait_until(self.calendar.span.stop + 4 * DAY_MS)
        self.site.checkpoint()
        await self._maybe_measure_leads()

    def _wait_until(self, time_ms):
        self.site.clock.advance(max(0, time_ms - self.site.clock.now_ms()) / 1000)

    async def ask(self, question, topic, field, aggregate, **more):
        """Return each topic's values by step, from one of the two routes."""
        asked = {"topic": topic, "field": field, "aggregate": aggregate, **question.parameters, **more}
        route = self.rng.choice([history.series, history.history])
        points = await chart(self.site, route, **asked)
        if route is history.series:
            points = [point | {"topic": one["topic"]} for one in points["series"] for point in one["points"]]
        found = defaultdict(dict)
        for point in points:
            found[point.get("topic", topic)][point["time"] if question.step_ms else question.from_ms] = point["value"]
        return found


class Meters(Reports):
    """Counters and a periodic sensor."""

    def __init__(self, site, rng):
        super().__init__(site, rng)
        kinds = [sensors.lifetime_meter, sensors.daily_counter] * 2
        self.meters = {f"meter/{number}": kind(rng, self.calendar.span) for number, kind in enumerate(kinds)}
        self.speeds = sensors.road(rng, self.calendar.span)

    def readings(self):
        for topic, counts in self.meters.items():
            yield from ((topic, count.time_ms, {"kwh": count.sent}) for count in counts)
        yield from (("highway/A1/telemetry", time_ms, {"speed_kmh": speed}) for time_ms, speed in self.speeds)

    async def check(self, folder):
        for _ in range(QUESTIONS):
            question = self.calendar.random_question(self.rng)
            await self._check_counters(question)
            await self._check_speeds(question)
            await self._check_steps(question)
        copy_files(self.site, folder)
        self._check_speed_recipe(folder)

    async def _check_counters(self, question):
        topic_filter = self.rng.choice(["meter/+", "meter/+", *self.meters])
        consumed = await self.ask(question, topic_filter, "kwh", "consumption")
        increased = await self.ask(question, topic_filter, "kwh", "increase")
        answer = await chart(self.site, topic=topic_filter, field="kwh", aggregate="increase", **question.parameters)
        resets = {one["topic"]: one["resets"] for one in answer["series"]}
        for topic in self.meters if topic_filter == "meter/+" else [topic_filter]:
            counts = self.meters[topic]
            compare(consumed[topic], truth.consumption(counts, question), "consumption", topic, question.parameters)
            used, true_resets = truth.increase(counts, question)
            # Deep in a dropout, a step may have an increase of 0 instead of no point. The total is the same.
            if truth.is_deep_in_dropout(counts, question) and increased[topic]:
                used = dict.fromkeys(truth.plain([count[:2] for count in counts], question, "max"), 0)
            compare(increased[topic], used, "increase", topic, question.parameters)
            assert resets.get(topic, 0) == true_resets, ("resets", topic, question.parameters)

    async def _check_speeds(self, question):
        aggregate, topic = self.rng.choice(list(truth.PLAIN)), "highway/A1/telemetry"
        found = await self.ask(question, topic, "speed_kmh", aggregate)
        compare(found[topic], truth.plain(self.speeds, question, aggregate), aggregate, topic, question.parameters)

    async def _check_steps(self, question):
        if question.step_ms:
            answer = await chart(self.site, steps.step_starts, **question.parameters)
            expected = [step_ms for step_ms, _, _ in question.parts(question.from_ms, question.until_ms)]
            assert answer["starts"] == expected, ("steps", question.parameters)

    def _check_speed_recipe(self, folder):
        rows, _ = query(folder, *recipes.recipe("avg(speed_kmh)"))
        by_hour = defaultdict(list)
        for time_ms, speed in self.speeds:
            by_hour[time_ms // HOUR_MS * 3600].append(speed)
        found = {datetime.fromisoformat(hour).timestamp(): mean for _, hour, mean in rows}
        compare(found, {hour: fmean(speeds) for hour, speeds in by_hour.items()}, "SQL for the mean speed")


class Ovens(Reports):
    """Sensors that report only changes."""

    def __init__(self, site, rng):
        super().__init__(site, rng)
        self.ovens = {f"oven/{number}": sensors.oven(rng, self.calendar.span) for number in range(3)}

    def readings(self):
        for topic, changes in self.ovens.items():
            yield from ((topic, time_ms, {"temp": temp}) for time_ms, temp in changes)

    async def check(self, _folder):
        for _ in range(QUESTIONS):
            question = self.calendar.random_question(self.rng)
            aggregate = self.rng.choice([*truth.PLAIN, "hours"])
            found = await self.ask(question, "oven/+", "temp", aggregate)
            unweighted = await self.ask(question, "oven/+", "temp", "mean", hold="false")
            for topic, changes in self.ovens.items():
                expected = truth.held(changes, question, aggregate, self.site.clock.now_ms())
                compare(found[topic], expected, aggregate, topic, question.parameters)
                compare(unweighted[topic], truth.plain(changes, question, "mean"), "hold=false", question.parameters)
            if question.step_ms and aggregate != "hours":
                await self._check_sparse(question, aggregate)

    async def _check_sparse(self, question, aggregate):
        """With a limit that the changes fit, but not the steps, only the points between two equal ones are missing."""
        whole = await self.ask(question, "oven/+", "temp", aggregate, step="30m")
        limit = 6 * sum(len(changes) + 1 for changes in self.ovens.values())
        with patch.object(history, "MAX_INTERVALS", limit):
            sparse = await self.ask(question, "oven/+", "temp", aggregate, step="30m")
        for topic, values in whole.items():
            value, filled = None, {}
            for step_ms in values:
                value = filled[step_ms] = sparse[topic].get(step_ms, value)
            compare(filled, values, "sparse", aggregate, topic, question.parameters)


class Lists(Reports):
    """Sensors of an entry with `readings`: lists that are resent, single events, and forecasts."""

    def __init__(self, site, rng):
        super().__init__(site, rng)
        kinds = sensors.rain_gauge, sensors.gate, sensors.turnstile, sensors.tariff
        self.uploads = {f"field/{kind.__name__}": kind(rng, self.calendar.span) for kind in kinds}

    def arrivals(self):
        sent = ((topic, message) for topic, one in self.uploads.items() for message in one.messages)
        return [(arrival_ms, topic, json.dumps(content)) for topic, (arrival_ms, content) in sent]

    async def check(self, folder):
        for _ in range(QUESTIONS):
            question = self.calendar.random_question(self.rng)
            aggregate = self.rng.choice([*truth.TOTALS, "mean"])
            found = await self.ask(question, "field/+", "v", aggregate)
            for topic, one in self.uploads.items():
                compare(
                    found[topic], truth.plain(one.readings, question, aggregate), aggregate, topic, question.parameters
                )
        copy_files(self.site, folder)
        condition = self.rng.choice(["true", "qos is null or qos >= 0"])  # the second prefers messages to blocks
        statement = f"select topic, sum(v) from readings where {condition} group by all"
        with patch.object(SystemClock, "now_ms", return_value=self.site.clock.now_ms()):
            rows, _ = query(
                folder,
                statement,
                "--field",
                "v:float",
                "--from",
                f"@{question.from_ms}",
                "--until",
                f"@{question.until_ms}",
            )
        sums = {topic: sum(truth.plain(one.readings, question, "sum").values()) for topic, one in self.uploads.items()}
        compare(dict.fromkeys(sums, 0) | dict(rows), sums, statement, question.parameters)


def compare(found, expected, *question):
    assert found == pytest.approx(expected, abs=1e-4), f"{question}:\nfound    {found}\nexpected {expected}"


async def run(seed, folder):
    for kind, keys in (Meters, {}), (Ovens, {"only_changes": True}), (Lists, {"readings": "data"}):
        async with running_site(**keys) as site:
            await kind(site, random.Random(f"{seed} {kind.__name__}")).run(folder / "copy")


def failure_of(seed):
    """Run a seed. Return the wrong report, or "" if it passes."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            asyncio.run(run(seed, Path(folder)))
        except AssertionError:
            return traceback.format_exc(limit=-2)
    return ""
