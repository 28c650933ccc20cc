"""Whatever the sensors, a gateway and the operator do, alarms and pages are those that the manual predicts."""

import asyncio
import json
import random
from collections import defaultdict

import pytest

from highway.alarms.board import Board
from highway.alarms.values import check, checkpoints, rule_edit
from highway.broker.extensions.bridge_properties import IS_WILL
from highway.broker.operations import broker_uptime
from highway.foundations import turns
from highway.history.last_value_cache import LastValueCache
from highway.storage_access.callbacks import result_of
from tests.alarms.cold_store import WatchedSite, cold, shown
from tests.alarms.corrections import Corrections
from tests.alarms.fleet import FIELDS, Fleet, as_in_the_model
from tests.alarms.model import MINUTE, NEVER, SECOND, YEAR
from tests.alarms.nights import SETTLE_S, Gateway, after, doors
from tests.harness.depth import seeds

pytestmark = pytest.mark.slow


class Campaign:
    """Takes random steps with a site, and compares it with the model."""

    KEYS = ()

    def __init__(self, site, chance, topics, unit_ms):
        self.site = site
        self.chance = chance
        self.topics = topics
        self.fleet = Fleet(chance, topics, unit_ms)
        self.fleet.keys.update(self.KEYS)
        self.got = defaultdict(list)  # by topic and field
        self.since = {}  # by topic, field and kind
        self.acknowledged = set()  # items of `since`
        site.clock.advance(1)  # or the start would put the time of the storage a millisecond ahead
        site.kill(*self.fleet.entries())

    def compare_alarms(self):
        for alarm in self.site.alarms():
            topic, name, state = alarm["topic"], alarm["field"], alarm["state"]
            self.got[topic, name].append(as_in_the_model(alarm))
            self.since[topic, name, state] = alarm["since_ms"]
        for topic, model in self.fleet.models.items():
            for name in FIELDS:
                assert self.got[topic, name] == model.sent[name], self.fleet.report(topic)
        listed = self.site.run(self._listed())
        assert listed == {alarm: (alarm, self.since[alarm]) in self.acknowledged for alarm in self.fleet.open_alarms()}

    def _board(self):
        return Board(self.site.harness.broker, self.site.values.open, lambda _: False)

    async def _listed(self):
        board = self._board()
        time_of = board.acknowledgements.time_of
        return {(one.sensor.decode(), one.field, one.state): bool(time_of(one)) async for one in board.open()}

    def acknowledge(self):
        self.compare_alarms()
        topic = self.chance.choice(self.topics)
        self.site.run(self._board().acknowledge(topic.encode()))
        all_open = {(alarm, self.since[alarm]) for alarm in self.fleet.open_alarms()}
        self.acknowledged &= all_open
        self.acknowledged |= {(alarm, since_ms) for alarm, since_ms in all_open if alarm[0] == topic}

    def interrupt_a_check(self):
        self.site.run(self.site.values.check(), turns=self.chance.randint(1, 12))


class Nights(Campaign):
    """Live sensors with odd clocks and wills, two of them behind a gateway, while the broker and the link come and go."""

    STEPS = 200
    LOCAL = ("cold/here", "door/here")
    REMOTE = ("cold/there", "door/there")

    def __init__(self, site, chance):
        super().__init__(site, chance, self.LOCAL + self.REMOTE, MINUTE)
        self.lags_ms = {topic: chance.choice([0, 0, 45 * SECOND, 60 * MINUTE, None]) for topic in self.topics}
        self.stopped_at = {}  # by topic
        self.future_dated = set()  # topics whose pages leave readings out
        self.gateway = None
        self.backlog = []
        self.weights = {
            self.send: 100,
            self.upload: 5,
            self.lose_power: 8,
            self.change_a_clock: 6,
            self.switch_the_link: 6,
            self.reload: 6,
            self.stop: 4,
            self.crash: 4,
            self.wait: 15,
            self.acknowledge: 3,
            self.compare_pages: 8,
        }
        for topic in self.topics:
            self._publish(topic, self._timestamp(topic) | {"x": 15})
        self.switch_the_link()

    def _timestamp(self, topic):
        lag_ms = self.lags_ms[topic]
        return {} if lag_ms is None else {"at": self.stopped_at.get(topic, self.site.now_ms()) - lag_ms}

    def _report(self, topic):
        self._publish(topic, self._timestamp(topic) | self.fleet.measure(topic))

    def _publish(self, topic, payload, *, is_will=False):
        now_ms = self.site.now_ms()
        if topic in self.LOCAL:
            (self.site.lose if is_will else self.site.send)(topic, payload)
            self.fleet.expect(topic, payload, now_ms, is_will=is_will)
        elif self.gateway:
            self._forward(topic, payload, now_ms, is_will)
        else:
            self.backlog.append((topic, payload, now_ms, is_will))

    def _forward(self, topic, payload, arrival_ms, is_will):
        lag_ms = self.site.now_ms() - arrival_ms
        self.gateway.forward(topic, json.dumps(payload).encode(), lag_ms // SECOND, IS_WILL if is_will else b"")
        self.site.run(result_of(self.site.harness.broker.dispatcher.note_bundles))  # before the manual clock jumps
        self.fleet.expect(topic, payload, arrival_ms, is_will=is_will, gateway_lag=lag_ms)

    def compare_alarms(self):
        while self.site.run(self.site.values.check()):
            pass
        self.site.harness.advance(1)  # a timer that had to wait for the check is looked at again
        for topic in self.topics if self.gateway else self.LOCAL:
            self.fleet.models[topic].wait_until(self.site.now_ms())
        super().compare_alarms()

    def compare_pages(self):
        topics = sorted(set(self.topics) - self.future_dated)
        for cache in (self.site.polled, LastValueCache(self.site.harness.broker)):
            rows = shown(self.site, cache, *topics)
            for topic in topics:
                page = {name: rows[topic, name] for name in FIELDS if (topic, name) in rows}
                assert page == self.fleet.page_of(topic), self.fleet.report(topic)

    def wait(self):
        self.site.harness.advance(self.chance.choice([0, 9, 59, 299]))
        self.compare_alarms()

    def send(self):
        self.site.harness.advance(self.chance.choice([0, 1, 10, 10, 30, 60]))
        self._report(self.chance.choice(self.topics))

    def upload(self):
        """A logger sends its buffer, as a list or one by one."""
        topic = self.chance.choice(self.topics)
        end_ms = self._timestamp(topic).get("at", self.site.now_ms()) - self.chance.choice([0, 30 * MINUTE])
        buffer = [{"at": end_ms - age * 2 * MINUTE, **self.fleet.measure(topic)} for age in (3, 2, 1, 0)]
        is_list = self.chance.random() < 0.5
        for payload in [{"all": buffer}] if is_list else buffer:
            self._publish(topic, payload)

    def lose_power(self):
        self.site.harness.advance(5)
        topic = self.chance.choice(self.topics)
        values = self.chance.choice([{}, {"x": None, "y": 25}, {"x": 25, "y": 25}, {"x": 15}])
        self._publish(topic, {"at": self.site.yesterday_ms, **values}, is_will=True)
        if self.chance.random() < 0.3:
            self.change_a_clock(topic)

    def change_a_clock(self, topic=None):
        topic = topic or self.chance.choice(self.topics)
        if self.stopped_at.pop(topic, None):
            return
        if self.chance.random() < 0.25:
            self.stopped_at[topic] = self.site.now_ms()
        self.lags_ms[topic] = self.chance.choice([0, 0, -20 * SECOND, 60 * MINUTE, 10 * YEAR, None] * 3 + [-YEAR])
        if self.lags_ms[topic] == -YEAR:
            self.future_dated.add(topic)

    def switch_the_link(self):
        if self.gateway:
            self.gateway.client.drop()
            self.gateway = None
            return
        self.gateway = Gateway(self.site)
        if self.got and self.chance.random() < 0.3:  # a live message overtakes the backlog
            self._report(self.chance.choice(self.REMOTE))
        while self.backlog:
            self._forward(*self.backlog.pop(0))
        self.site.harness.advance(SETTLE_S)

    def reload(self):
        self.compare_alarms()
        self.fleet.edit(self.site.now_ms())
        self.site.reload(*self.fleet.entries())
        self.compare_alarms()

    def stop(self):
        self.compare_alarms()
        self.site.run(self.site.watch.store())
        self.site.run(self.site.values.close())
        self._start_later(is_edited=self.chance.random() < 0.5)

    def crash(self):
        self.compare_alarms()
        self.site.run(self.site.watch.store())  # as it does each minute
        # The manual lets the outage begin anywhere between a topic's last reading and the crash. This leaves no choice.
        for topic in self.LOCAL:
            self._report(topic)
        self.interrupt_a_check()
        self._start_later(is_edited=False)

    def _start_later(self, *, is_edited):
        outage_s = self.chance.choice([5, 100, 3600])
        self.gateway = None
        self.site.clock.advance(outage_s)
        for topic in self.LOCAL:
            self.fleet.story[topic].append((self.site.now_ms(), "outage", outage_s))
            self.fleet.models[topic].pause(outage_s * SECOND)
        if is_edited:
            self.fleet.edit(self.site.now_ms())
        self.site.kill(*self.fleet.entries())
        self.compare_alarms()
        if self.chance.random() < 0.7:
            self.switch_the_link()


class Rivers(Nights):
    """Most values lie within the default margin of `above: 20`, or just outside it."""

    def __init__(self, site, chance):
        super().__init__(site, chance)
        self.fleet.usual_levels = [20, 20, 20, 25]
        self.fleet.noise = [-0.5, -0.25, -0.25, -0.1, -0.1, 0, 0.5]


class NightsByArrival(Nights):
    """The same with `alarm_time: arrival`, for which the model ignores the timestamps."""

    KEYS = (("alarm_time", "arrival"),)

    def compare_pages(self):
        self.future_dated.clear()
        super().compare_pages()


class Moves(NightsByArrival):
    """The operator also moves the doors between logs, and mistypes their filter, which sends them to the log `other`."""

    def __init__(self, site, chance):
        super().__init__(site, chance)
        self.weights |= {self.move: 10, self.mistype: 8}

    def move(self):
        self.compare_alarms()
        log = self.chance.choice(["door", "gate", "own"])
        self.fleet.places["door"] = {"log": log, "per_topic": log == "own"}
        self._apply_entries()

    def mistype(self):
        doors = [topic for topic in self.topics if topic.startswith("door")]
        rules = {name: self.fleet.rules["door", name] for name in FIELDS}
        self._set_filter("doors/+", dict.fromkeys(FIELDS))
        for topic in self.chance.choices(doors, k=self.chance.randint(0, 4)):
            self.site.harness.advance(10)
            self._report(topic)
        self._set_filter("door/+", rules)

    def _set_filter(self, topic_filter, rules):
        """Edit the doors' filter. To the model, that removes or adds their rules."""
        self.compare_alarms()
        self.fleet.places["door"]["topic"] = topic_filter
        for name, rule in rules.items():
            self.fleet.set_model_rule("door", name, rule, self.site.now_ms())
        self._apply_entries()

    def _apply_entries(self):
        before = self.site.settings
        self.site.reload(*self.fleet.entries())
        if self.site.settings != before:
            for model in self.fleet.models.values():
                model.note_edit()
        self.compare_alarms()


class Backlogs(Campaign):
    """Loggers send lists of old readings, some late, while the rules and the logs change and the check is behind."""

    STEPS = 150

    def __init__(self, site, chance):
        site.has_outages = False
        super().__init__(site, chance, ("cold/1", "cold/2", "cold/3"), 10 * SECOND)
        self.times = dict.fromkeys(self.topics, site.yesterday_ms)
        self.weights = {self.send: 60, self.check: 12, self.crash: 10, self.stop: 2, self.edit: 12, self.acknowledge: 1}

    def _reading(self, topic):
        # A reading that is read again after a kill isn't backfill if it has the same timestamp as the last one.
        pauses_s = [0] * 12 + [30] if topic == "cold/3" else [0, 10, 10, 10, 20, 600]
        self.times[topic] += self.chance.choice(pauses_s) * SECOND
        return {"at": self.times[topic] - self.chance.choice([0] * 8 + [15, 100]) * SECOND, **self.fleet.measure(topic)}

    def send(self):
        topic = self.chance.choice(self.topics)
        readings = [self._reading(topic) for _ in range(self.chance.choice([1, 1, 2, 9]))]
        self.chance.shuffle(readings)
        payload = {"all": readings} if len(readings) > 1 else readings[0]
        self.site.send(topic, payload)
        self.fleet.expect(topic, payload, self.site.now_ms())

    def check(self):
        self.site.run(self.site.values.check())

    def crash(self):
        self.interrupt_a_check()
        self._restart()

    def stop(self):
        self.site.run(self.site.values.close())
        self._restart()

    def _restart(self):
        self.site.harness.advance(0.002)
        self.site.kill(*self.fleet.entries())

    def edit(self):
        chance = self.chance
        self.site.harness.advance(0.002)
        is_threshold_gone = chance.random() < 0.6 and self.fleet.edit(self.site.now_ms())
        if chance.random() < 0.4:
            log = chance.choice("abcd")
            self.fleet.places["cold"] = {"log": log, "per_topic": log == "d"}
        chance.choice([self.site.reload, self.site.reload, self.site.kill])(*self.fleet.entries())
        if is_threshold_gone:  # its alarms clear when the check gets to the edit
            self.compare_alarms()


@pytest.fixture
def site(tmp_path, monkeypatch):
    # Small steps, so that kills fall into messages, and between an alarm and the position.
    sizes = {
        check: {"STEP_ALARMS": 3, "_STEP_RECORDS": 4, "_ROUND_RECORDS": 8},
        checkpoints: {"_STORE_RECORDS": 20, "_STORE_RECORDS_PER_TOPIC": 0, "_ROUND_TOPICS": 1},
        rule_edit: {"_ROUND_S": 0},
        turns: {"STEP_ITEMS": 3, "_GROWING_MIN_S": 0},
        broker_uptime: {"BREAK_S": NEVER},  # a step of the manual clock is no outage
    }
    for module, constants in sizes.items():
        for name, size in constants.items():
            monkeypatch.setattr(module, name, size)
    with asyncio.Runner() as runner:
        yield WatchedSite(tmp_path, runner)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("campaign", "seed"),
    [
        (campaign, seed)
        for campaign, count in ((Nights, 12), (Rivers, 4), (NightsByArrival, 3), (Moves, 4), (Backlogs, 3))
        for seed in seeds(count)
    ],
)
def test_alarms_and_pages_are_those_of_the_model(site, campaign, seed, monkeypatch):
    if campaign is Rivers:  # a campaign is shorter than four hours
        monkeypatch.setattr("highway.alarms.values.rules.SETTLING_MS", 2 * MINUTE)
        monkeypatch.setattr("tests.alarms.model.FOUR_HOURS", 2 * MINUTE)
    run = campaign(site, random.Random(seed))
    for step in run.chance.choices(list(run.weights), list(run.weights.values()), k=run.STEPS):
        step()
    run.compare_alarms()
    assert sum(map(len, run.got.values())) > 5


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(12))
def test_after_corrections_the_open_alarms_are_those_of_the_last_values(site, seed):
    run = Corrections(site, random.Random(seed))
    for step in run.chance.choices(list(run.weights), list(run.weights.values()), k=run.STEPS):
        step()
    run.compare_alarms()


def test_a_crash_soon_after_a_start_keeps_the_outage_before_it(site):
    site.reload(doors())
    site.send("door/1", b"open")
    assert after(site, 100) == []
    site.clock.advance(3600)
    site.kill()
    assert after(site, 10) == []
    site.send("door/1", b"closed")
    site.clock.advance(10)
    site.kill()
    assert site.changes() == []


def test_a_held_timer_counts_an_outage_that_a_later_upload_covers(site):
    site.reload(doors(time_field="at"))
    opened_ms = site.now_ms()
    site.send("door/1", {"at": opened_ms, "value": "open"})
    assert after(site, 100) == []
    site.clock.advance(3600)
    site.kill()
    assert after(site, 10) == []
    site.send("door/1", {"at": opened_ms + 20 * MINUTE, "value": "closed"})
    assert site.changes() == [("equals", "open")]


def test_reloads_are_no_readings_without_a_value(site):
    site.reload(cold(above=5))
    site.send("cold/1", *[{"temp": 1}] * 3)
    site.lose("cold/1", {"temp": 9})
    assert site.changes() == [("above", 9)]
    for number in range(1, 11):
        site.reload(cold(above=5), doors({"for": f"{number}m"}))
        assert after(site, 10) == []
        site.harness.advance(10)
        site.send("cold/1", {"temp": None})
    assert site.changes() == [("missing", None)]
