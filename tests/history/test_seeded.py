"""Blocks against messages, with kills, power cuts, late readings, imports, changed entries and retention."""

import asyncio
import json
import random
from collections import Counter

import pytest

from highway.descriptions import DescribedField, Description
from highway.history.import_writer import append_imports
from highway.readings.block_encoding import encode_block
from highway.readings.decoding import as_columns
from highway.readings.imports import Replacement, imported_block
from highway.readings.selection import Period
from tests.harness.depth import seeds
from tests.history.answers import chart
from tests.history.simulated_site import DAY_S, HISTORY, LOG, Site, readings_in
from tests.history.small_spans import _small_spans  # noqa: F401  a fixture
from tests.storage.simulated_filesystem import Crash

pytestmark = pytest.mark.slow

SEEDS = seeds(6)
DESCRIPTIONS = [
    Description(),
    Description(time_field="ts"),
    Description((DescribedField("temp", "t", "float"),), "ts"),
    Description((DescribedField("ts", "at", "text"),), "ts", time_zone="Europe/Berlin"),
    Description(time_field="at"),
    Description(time_field="ts", readings="list"),
]


def serial_of(reading):
    content = reading[2]
    return dict(content)["n"] if isinstance(content, frozenset) else int(content.split()[1])


class Run:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.site = Site().start()
        self.serial = 0
        self.stored = {}  # by number of the message: its readings under each description
        self.offsets = {}
        self.imported = []  # (topic, time, value, file id)

    def payload(self):
        rng, self.serial = self.rng, self.serial + 1
        seconds = self.site.clock.now_ms() // 1000 - rng.choice([0, 0, 0, rng.randrange(30 * DAY_S)])
        if rng.random() < 0.05:
            return b"offline %d" % self.serial
        content = {"n": self.serial, "ts": seconds, "at": f"2026-07-{rng.randrange(10, 30)} 12:00", "t": rng.random()}
        if rng.random() < 0.2:
            content["list"] = [{"ts": seconds - age, "v": age / 10} for age in range(rng.randrange(1, 20))]
        return json.dumps({key: value for key, value in content.items() if key == "n" or rng.random() < 0.9}).encode()

    async def publish(self):
        site = self.site
        for _ in range(self.rng.choice([1, 3, 20])):
            first = self.serial + 1
            payloads = [self.payload() for _ in range(self.rng.randrange(1, 8))]
            topic = b"site/%d" % self.rng.randrange(3)
            base = site.store(LOG, *payloads, topic=topic)
            for index, payload in enumerate(payloads):
                message = as_columns([(0, 1, site.storage.time.wall_ms(site.log(LOG).last_ms), topic, b"", payload)])
                self.stored[first + index] = {one: Counter(readings_in(message, one)) for one in DESCRIPTIONS}
                self.offsets[first + index] = base + index

    async def import_file(self):
        """Import some readings, often in the middle of a span that a crash or an edit will cancel."""
        rng, site = self.rng, self.site
        await self.work()
        topic, file_id = f"site/{rng.randrange(2)}", b"file %03d" % rng.randrange(3)
        times = sorted(1_600_000_000_000 + 1000 * rng.randrange(30) for _ in range(rng.randrange(1, 9)))
        values = [rng.randrange(1000) for _ in times]
        payloads = [imported_block(file_id, encode_block(times, [{"old": value} for value in values]))]
        if rng.random() < 0.4:
            payloads.insert(0, Replacement(file_id, Period(times[0], times[-1] + 1)).encode())
            self.imported = [
                (name, time_ms, value, file)
                for name, time_ms, value, file in self.imported
                if name != topic or not (file == file_id or times[0] <= time_ms <= times[-1])
            ]
        records = [(topic.encode(), payload) for payload in payloads]
        await site.finish(append_imports(site.storage, site.log(HISTORY), records))
        self.imported += [(topic, *reading, file_id) for reading in zip(times, values, strict=True)]

    async def check_imports(self):
        answer = await chart(self.site, topic="site/+", field="old", points="all")
        found = [(one["topic"], point["time"], point["value"]) for one in answer["series"] for point in one["points"]]
        assert sorted(found) == sorted(reading[:3] for reading in self.imported)

    async def work(self):
        self.site.histories.wake()
        await self.site.turns(self.rng.choice([3, 30, 100, 300, 1000]))

    async def wait(self):
        self.site.pass_time(self.rng.choice([60, DAY_S / 2, DAY_S / 2, 3 * DAY_S]))

    async def crash(self):
        site = self.site
        await self.work()
        synced_end = site.log(LOG).recovery_point
        before = site.histories
        if self.rng.random() < 0.5:
            site.kill()
        else:
            modes = [Crash.NOTHING, Crash.SUBSET, Crash.TORN, Crash.EVERYTHING]
            site.power_cut(self.rng.choice(modes), self.rng.randrange(1000))
        await before.close()
        site.start()
        survivors = site.contents(LOG)
        for serial, offset in self.offsets.items():
            if offset >= synced_end and offset not in survivors:
                self.stored.pop(serial, None)

    async def describe(self):
        self.site.description = self.rng.choice(DESCRIPTIONS)
        self.site.reload()

    async def change_retention(self):
        self.site.log_keys["retention_ms"] = self.rng.choice([300, DAY_S, 4 * DAY_S, 100 * DAY_S]) * 1000
        self.site.reload()

    async def check(self):
        site = self.site
        in_blocks, in_messages = await site.readings()
        by_message = {}
        for reading, count in (in_blocks + in_messages).items():
            by_message.setdefault(serial_of(reading), Counter())[reading] = count
        assert by_message.keys() == self.stored.keys()
        has_all = not site.log(LOG).log_start_offset
        for serial, found in by_message.items():
            # Where the log has lost a part of a span, its readings keep the times that they had.
            allowed = [self.stored[serial][site.description]] if has_all else self.stored[serial].values()
            assert found in allowed, serial
        assert site.state["lost"] == 0
        assert site.state["error"] is None
        await self.check_imports()
        return in_messages

    async def run(self):
        steps = [self.publish] * 5 + [self.work] * 3 + [self.wait, self.crash, self.import_file] * 2
        for step in self.rng.choices([*steps, self.describe, self.change_retention], k=35):
            await step()
            if self.rng.random() < 0.3:
                await self.check()
        await self.site.write_all()
        self.site.log_keys["retention_ms"] = 1000
        self.site.reload()
        self.site.pass_time(DAY_S)
        assert not self.site.contents(LOG)
        assert not await self.check()
        await self.site.stop_writers()


@pytest.mark.parametrize("seed", SEEDS)
def test_each_reading_is_found_exactly_once(seed):
    async def run():
        await Run(seed).run()

    asyncio.run(run())
