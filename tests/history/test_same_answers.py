"""Charts and queries from a history, against those of a twin that has no history and keeps every message."""

import asyncio
import json
import random
import re
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from highway.broker.extensions.bridge_properties import Trail
from highway.config.schema import TopicSection
from highway.descriptions import SENML, SENML_TIME, DescribedField, Description
from highway.readings.reducers import AGGREGATES
from tests.harness.clock import ManualClock
from tests.harness.depth import seeds
from tests.history.answers import chart, copy_files, query
from tests.history.simulated_site import DAY_S, LOG, Site
from tests.history.small_spans import _small_spans  # noqa: F401  a fixture

pytestmark = pytest.mark.slow

BERLIN = ZoneInfo("Europe/Berlin")
BEGIN_MS = 1_761_300_000_000  # two days before summer time ends
# Each style of payloads has several ways to tell their times.
TIME_KEYS = {
    "plain": [Description(time_field="ts"), Description(), Description(time_field="other")],
    "local": [Description(time_field="at", time_zone=BERLIN.key), Description(time_field="at")],
    "list": [Description(time_field="ts", readings="list"), Description(readings="list"), Description()],
    "senml": [Description((), SENML_TIME, "s", None, SENML)] * 2,
}
FIELDS = [
    (),
    (DescribedField("t", "t", "float", "°C"), DescribedField("on", "on", "boolean")),
    (DescribedField("absent", "absent", "float"), DescribedField("kwh", "kwh", "integer")),
    (DescribedField("t", "t", "float", None, 0.1, (0, 2.5)), DescribedField("kwh", "kwh", "float", "Wh", 1000)),
    (DescribedField("t", ("absent", "t", "gps.lat"), "float"),),
]
CASES = [(style, seed) for seed in seeds(1) for style in TIME_KEYS]
ROWS = 'select topic, epoch_ms(time), t, kwh, "gps.lat", "on", log from readings order by all'
TYPES = ["--field=t:float", "--field=kwh:integer", "--field=gps.lat:float", "--field=on:boolean"]


def rounded(answer):
    """Return an answer in which the last digits of numbers may differ."""
    if isinstance(answer, dict):
        return {key: rounded(item) for key, item in answer.items()}
    if isinstance(answer, list | tuple):
        return list(map(rounded, answer))
    return pytest.approx(answer, rel=1e-12, abs=1e-9) if isinstance(answer, float) else answer


def without_offers(answer):
    """Return a chart without the other fields, which come from a sample, and with `last` as a number."""
    series = [{key: item for key, item in one.items() if key not in ("fields", "units")} for one in answer["series"]]
    return answer | {"series": [one | {"last": one["last"] and float(one["last"])} for one in series]}


class Twins:
    def __init__(self, style, seed, folder):
        self.rng, self.style, self.folder = random.Random(f"{style} {seed}"), style, folder
        self.site = Site(clock=ManualClock(BEGIN_MS))
        self.twin = Site(clock=ManualClock(BEGIN_MS), history=None)
        self.twin.log_keys["retention_ms"] = None
        self.site.log_keys |= {"retention_ms": 2 * DAY_S * 1000, "segment_bytes": 2048, "flush_bytes": 512}
        self.both = self.site, self.twin
        for site in self.both:
            site.description = TIME_KEYS[style][0]
            site.start()
        self.counter, self.was_killed = 0, False

    def values(self, is_tidy):
        rng = self.rng
        self.counter = 0 if rng.random() < 0.02 else self.counter + rng.randrange(5)
        values = {"t": rng.randrange(-50, 300) / 10, "kwh": self.counter, "gps": {"lat": rng.random()}, "on": "ON"}
        if is_tidy:
            return values
        values["t"] = rng.choice([values["t"], 7, "7.5", None, "defect", float("nan"), True])
        values["on"] = rng.choice(["ON", "off", 1, False])
        return {key: value for key, value in values.items() if rng.random() < 0.9}

    def payload(self, times, is_tidy):
        """Return a message for the first of some Unix times, or for up to five of them."""
        rng = self.rng
        if not is_tidy and rng.random() < 0.1:
            return rng.choice([b"offline", b"", b"\xff", b"[]"])
        taken = [
            times.pop(0) for _ in range(min(len(times), rng.randint(1, 5) if self.style in ("list", "senml") else 1))
        ]
        if self.style == "senml":
            sent = ((time_s, *item) for time_s in taken for item in self.values(is_tidy).items() if item[0] != "gps")
            return json.dumps(
                [{"n": name, "t": time_s, "u": name, "v": value} for time_s, name, value in sent]
            ).encode()
        readings = [self.values(is_tidy) | self.time_in(time_s, is_tidy) for time_s in taken]
        return json.dumps({"list": readings} if self.style == "list" else readings[0]).encode()

    def time_in(self, time_s, is_tidy):
        if not is_tidy and self.rng.random() < 0.1:
            return {}
        if self.style == "local":
            return {"at": f"{datetime.fromtimestamp(time_s, BERLIN):%Y-%m-%d %H:%M:%S}"}
        return {"ts": time_s}

    async def publish(self):
        rng = self.rng
        for _ in range(rng.choice([1, 4])):
            last_s = self.site.clock.now_ms() // 1000 - rng.choice([0, 0, -3600, rng.randrange(3 * DAY_S)])
            interval_s, is_tidy = rng.choice([0, 60, 3600]), rng.random() < 0.5
            times = [last_s - age * interval_s for age in reversed(range(rng.randrange(1, 30)))]
            topic, payloads = b"site/%d" % rng.randrange(3), []
            while times:
                payloads.append(self.payload(times, is_tidy))
            # A start may move the commit times of one twin on by a millisecond. The time at a gateway is the same for both.
            properties = Trail(1, self.site.clock.now_ms()).encode() if self.was_killed else b""
            count = len(payloads)
            for site in self.both:
                site.log(LOG).append([topic] * count, [1] * count, [properties] * count, payloads)
                site.settle()

    async def work(self):
        self.site.histories.wake()
        await self.site.turns(self.rng.choice([30, 300, 1000]))

    async def wait(self):
        seconds = self.rng.choice([60, DAY_S / 4, DAY_S])
        for site in self.both:
            site.pass_time(seconds)

    async def kill(self):
        await self.work()
        self.site.kill()
        await self.site.stop_writers()
        self.site.start()
        self.was_killed = True

    async def describe(self):
        described = self.site.description
        if not self.site.log(LOG).log_start_offset:  # a reading whose message is deleted keeps its time
            described = self.rng.choice(TIME_KEYS[self.style])
        described = described._replace(fields=self.rng.choice(FIELDS))
        for site in self.both:
            site.description = described.replacing(site.description, range(site.log(LOG).log_end_offset))
            site.reload()
        await self.site.write_all()

    def period(self):
        now_ms = self.site.clock.now_ms()
        from_ms, until_ms = sorted(self.rng.randrange(BEGIN_MS - 2 * DAY_S * 1000, now_ms + 7_200_000) for _ in "12")
        ends = {"from": f"@{from_ms}", "until": f"@{until_ms}"}
        return {name: end for name, end in ends.items() if self.rng.random() < 0.5}

    async def compare_charts(self):
        rng = self.rng
        for site in self.both:
            site.entries = [TopicSection(topic="#", log=LOG, only_changes=True, silent_after="2h")]
        for _ in range(4):
            steps = {"step": rng.choice(["", "1h", "1d"]), "aggregate": rng.choice(AGGREGATES), "time_zone": BERLIN.key}
            asked = rng.choice([steps, steps, {"points": rng.choice([10, 1000, "all"])}]) | self.period()
            asked |= {
                "topic": rng.choice(["site/1", "site/+", "#"]),
                "field": rng.choice(["t", "kwh", "gps.lat", "on"]),
            }
            if asked.get("aggregate") == "count" and rng.random() < 0.5:
                del asked["field"]
            if asked.get("aggregate") in ("mean", "min", "max"):
                asked["hold"] = rng.choice(["true", "false"])
            found, expected = [without_offers(await chart(site, **asked)) for site in self.both]
            assert found == rounded(expected), asked

    def compare_queries(self):
        words = [f"--{name}={value}" for name, value in self.period().items()]
        words += self.rng.choice([[], ["--topic=site/2"], [f"--log={LOG}"]])
        site, twin = copy_files(self.site, self.folder / "site"), copy_files(self.twin, self.folder / "twin")
        (found, warning), (expected, expected_warning) = (query(data, ROWS, *TYPES, *words) for data in (site, twin))
        assert found == expected, words
        assert sorted(re.findall(r"\w+", warning)) == sorted(re.findall(r"\w+", expected_warning))
        # Each message that exists has its columns, also in a span that retention has cut.
        columns = "select topic, epoch_ms(time), t, {} from readings order by all"
        deleted = len(self.twin.contents(LOG)) - len(self.site.contents(LOG))
        first_kept = [*self.twin.contents(LOG), 1 << 62][deleted]
        kept = f"case when log_offset >= {first_kept} then payload end"
        found = query(site, columns.format("payload"), *TYPES, *words)[0]
        assert found == query(twin, columns.format(kept), *TYPES, *words)[0], words

    async def run(self):
        steps = [self.publish] * 4 + [self.work, self.wait] * 3 + [self.kill, self.describe]
        for number, step in enumerate([self.publish, *self.rng.choices(steps, k=27)], 1):
            await step()
            if number % 4 == 0:
                await self.compare_charts()
            if number == 28:
                self.compare_queries()
        await self.site.write_all()
        self.site.log_keys["retention_ms"] = 1000
        self.site.reload()
        for site in self.both:
            site.pass_time(DAY_S)
        assert not self.site.contents(LOG)
        await self.compare_charts()
        self.compare_queries()
        await self.site.stop_writers()


@pytest.mark.sampled
@pytest.mark.parametrize(("style", "seed"), CASES)
def test_a_history_gives_the_answers_of_the_messages(style, seed, tmp_path):
    async def run():
        await Twins(style, seed, tmp_path).run()

    asyncio.run(run())
