"""What a person is told of alarms: a real sink, in a broker with a manual clock, and a phone instead of a service."""

import asyncio
import random
import re
from functools import partial

import pytest

from highway.alarms.silence.raised import SilenceAlarms, silence_alarm
from highway.config.forwarders.sinks import SinkSection
from highway.sinks.notify.pace import FREE_CHANGES, REPEAT_MS
from highway.sinks.notify.services import Service
from highway.sinks.notify.sink import NotifySink
from highway.sinks.notify.urls import Urls
from highway.sinks.sink import TargetError
from highway.storage import Durability
from highway.storage_access.callbacks import result_of
from tests.alarms.centre import Centre
from tests.alarms.cold_store import MINUTE_MS, cold
from tests.harness.depth import seeds
from tests.harness.timing import PATIENCE_S
from tests.sinks.conftest import secret_file

TOPICS = ["$highway/alarms/#", "+/$highway/alarms/#"]
FREEZERS = {**cold(above=5, urgent=True), "topic": "freezer/+", "log": "freezers"}


class Notifying(Centre):
    """A centre with one sink, which `told` runs until it has nothing more to do."""

    sink = None

    def __init__(self, directory, runner):
        self.phone, self.is_down = [], False
        (directory / "data").mkdir()
        self.urls = secret_file(directory / "urls", "json://127.0.0.1/")
        super().__init__(directory / "data", runner)
        self.reload(cold(above=5), FREEZERS, {"topic": "+/+/alarms/#", "log": "sites"})

    def notify(self, **keys):
        notify = {"urls": self.urls, "pause": "10ms", **keys}
        members = {"topics": TOPICS, "backoff": "10ms", "notify": notify}
        self.section = SinkSection.model_validate(members, context=self.directory)
        self.stop()
        assert self.told() == []

    def stop(self):
        if self.sink is not None:
            self.run(self.sink.close())
            self.run(self.open_urls.close())
        self.sink = None

    def kill(self, *entries, is_synced=True):
        if self.sink is not None:
            self.sink.positions.close = lambda: None  # a killed sink stores nothing more
        self.stop()
        if is_synced:  # otherwise, the last notification may come twice
            self.run(result_of(partial(self.harness.storage.after, Durability.SAFE)))
        super().kill(*entries)

    def temp(self, topic, value):
        self.clock.advance(1)
        self.send(topic, {"temp": value})

    def told(self, minutes=0):
        """Let time pass, and return the notifications that then come."""
        self.clock.advance(minutes * 60)
        self.open()
        self.run(self._until_idle())
        texts, self.phone[:] = list(self.phone), []
        return texts

    async def _until_idle(self):
        if self.sink is None:
            self.open_urls = Urls(self.harness.broker.core.tasks, "phone", self.section)
            self.sink = NotifySink(self.harness.broker, "phone", self.section, "id", self.open_urls, self.board)
        self.sink.positions.wake.set()  # its sleep doesn't follow the manual clock
        async with asyncio.timeout(PATIENCE_S):
            while not self._is_idle():  # noqa: ASYNC110  the sink has no event for this
                await asyncio.sleep(0.002)

    def _is_idle(self):
        if self.sink.state != "connected" or self.sink.positions.ready:
            return False
        (recipient,) = self.sink._recipients
        is_busy = recipient.waiting or recipient._attempted or recipient.is_due(self.board.mutes.all())
        return self.is_down or not (is_busy or recipient.url.retry_at)


@pytest.fixture
def site(tmp_path, monkeypatch):
    async def send(_service, texts):
        if site.is_down:
            raise TargetError("down")
        site.phone.append(re.sub(r" \(?(since )?\d{4}-.{14} [\w+-]+\)?", "", texts[0]))
        return ""

    async def load(_service):
        pass

    monkeypatch.setattr(Service, "send", send)
    monkeypatch.setattr(Service, "load", load)
    with asyncio.Runner() as runner:
        site = Notifying(tmp_path, runner)
        yield site
        site.stop()


WARM = "cold/1: temp is 9, above the limit of 5."
STILL_WARM = "Still open: cold/1: temp has been above the limit of 5."
NORMAL = "cold/1: temp is back to normal at 1."


@pytest.mark.slow
def test_reminders_come_until_an_acknowledgement_and_again_for_the_next_alarm(site):
    site.notify(remind="1h")
    assert site.told(50) == []
    site.temp("cold/1", 9)
    assert [site.told(), site.told(59), site.told(2)] == [[WARM], [], [STILL_WARM]]
    assert site.told(40) == []
    site.kill()
    assert [site.told(), site.told(21)] == [[], [STILL_WARM]]
    site.run(site.board.acknowledge(b"cold/+"))
    site.kill()
    assert site.told(200) == []
    site.temp("cold/1", 1)
    assert site.told() == [NORMAL]
    site.temp("cold/1", 9)
    assert [site.told(), site.told(61)] == [[WARM], [STILL_WARM]]
    site.temp("cold/1", 1)
    assert [site.told(), site.told(61)] == [[NORMAL], []]


@pytest.mark.slow
@pytest.mark.parametrize("has_battery", [True, False])
def test_reminders_keep_their_interval_over_short_runs(site, has_battery):
    site.notify(remind="1h")
    booted_ms = site.clock.now_ms()
    site.temp("cold/1", 9)
    assert site.told() == [WARM]
    runs = []
    for _ in range(6):
        if not has_battery:
            site.clock.step((booted_ms - site.clock.now_ms()) / 1000)
        site.kill()
        runs.append(site.told() + site.told(25))
        site.temp("cold/1", 9)
    assert runs == [[], [], [STILL_WARM]] * 2


def test_a_silence_is_reminded_of_and_acknowledged_like_a_value(site):
    def change(state, last_ms):
        alarms = SilenceAlarms(site.harness.broker.core, site.harness.broker.dispatcher)
        alarms.send([silence_alarm(b"cold/1", state, site.clock.now_ms(), last_ms, MINUTE_MS)])
        site.run(result_of(partial(site.harness.storage.after, Durability.SAFE)))

    site.notify(remind="1h")
    silent = "cold/1 is silent: its last message was at."
    for last_ms in (1, 2):
        change("silent", last_ms)
        assert [site.told(), site.told(61)] == [[silent], [f"Still open: {silent}"]]
        site.run(site.board.acknowledge(b"cold/1"))
        assert site.told(61) == []
        change("ok", last_ms + 1)
        assert site.told() == ["cold/1 sends again."]


def test_a_new_sink_reminds_of_older_alarms_and_only_of_urgent_ones_if_it_is_told_so(site):
    for topic in ("cold/1", "freezer/1"):
        site.temp(topic, 9)
    site.open()
    site.clock.advance(1)
    site.notify(remind="1h", only="urgent")
    assert site.told(61) == [STILL_WARM.replace("cold", "freezer")]
    for topic in ("cold/1", "freezer/1"):
        site.temp(topic, 1)
    assert site.told() == [NORMAL.replace("cold", "freezer")]


@pytest.mark.slow
def test_an_alarm_that_is_open_when_its_mute_ends_is_sent_once_also_if_the_broker_was_down(site):
    site.notify()
    site.temp("cold/1", 9)
    assert site.told() == [WARM]
    site.board.mutes.add(b"cold/#", 120 * MINUTE_MS)
    site.board.mutes.add(b"cold/4", 999 * MINUTE_MS)
    for topic, value in ("cold/2", 9), ("cold/3", 9), ("cold/4", 9), ("cold/3", 1):
        site.temp(topic, value)
        assert site.told(1) == []
    assert site.sink.lag_records == 0
    site.kill()
    (text,) = site.told(120)
    assert text.splitlines() == [
        "1 alarm: 1 above a limit; 2 other alarms still open",
        "",
        WARM.replace("1", "2"),
        STILL_WARM.removeprefix("Still open: "),
    ]
    site.kill()
    assert site.told(1) == []
    site.board.mutes.end(b"cold/4")
    assert site.told() == [WARM.replace("1", "4") + "\n\n2 other alarms still open."]


@pytest.mark.slow
def test_a_field_that_keeps_changing_is_a_few_notifications_an_hour_and_holds_back_no_other(site):
    site.notify()
    texts = []
    for minute in range(0, 120, 3):
        site.temp("cold/1", 1 if minute % 2 else 9)
        texts += site.told(3)
    assert texts[:FREE_CHANGES] == [
        WARM,
        NORMAL,
        WARM,
        NORMAL,
        f"{WARM} It changes often, so its next changes are held back.",
    ]
    assert len(texts) <= FREE_CHANGES + 2 * (120 * MINUTE_MS // REPEAT_MS)  # an all-clear, and the alarm after it
    site.temp("cold/2", 9)
    assert "cold/2: temp is 9" in site.told()[-1]


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize(("last", "text"), [(9, WARM), (1, NORMAL)])
def test_a_change_that_was_held_back_is_sent_in_the_end(site, last, text, is_killed):
    site.notify()
    for value in (9, 1, 9, 1, 9):
        site.temp("cold/1", value)
        assert len(site.told()) == 1
    for value in (1, 9, last):
        site.temp("cold/1", value)
        assert site.told() == []
    if is_killed:
        site.kill()
    (sent,) = site.told(0 if is_killed else 21)
    assert sent.startswith(text)
    site.kill()
    assert site.told(99) == []


@pytest.mark.slow
def test_hours_of_flapping_delay_neither_a_new_alarm_nor_its_all_clear_beyond_one_token(site):
    site.notify()
    texts = []
    for _ in range(40):
        for value in (9, 1):  # each blip is over before the sink reads it
            site.temp("cold/1", value)
        texts += site.told(3)
    assert len(texts) <= FREE_CHANGES + 2 * (120 * MINUTE_MS // REPEAT_MS)
    site.told(20)
    site.temp("cold/1", 9)
    assert site.told()[0].startswith(WARM)
    site.temp("cold/1", 1)
    assert site.told() + site.told(20) == [NORMAL]


@pytest.mark.slow
@pytest.mark.parametrize(("cleared", "named_open", "named_cleared"), [(59, 1, 20), (1, 20, 1)])
def test_an_all_clear_first_names_what_is_still_open(site, cleared, named_open, named_cleared):
    site.notify()
    for topic in ("freezer/1", *(f"cold/{number}" for number in range(59)), "cold/muted", "cold/seen"):
        site.temp(topic, 9)
    site.told()
    site.board.mutes.add(b"cold/muted", 60 * MINUTE_MS)
    site.run(site.board.acknowledge(b"cold/seen"))
    site.stop()
    for number in range(cleared):
        site.temp(f"cold/{number}", 1)
    (text,) = site.told()
    assert text.startswith(f"{62 - cleared} alarms still open; {cleared} ended\n\nfreezer/1: temp has been above")
    assert re.findall("has been|back", text) == ["has been"] * named_open + ["back"] * named_cleared
    assert not re.search("muted|seen", text)


def test_an_idle_sink_writes_nothing_and_sleeps_until_its_next_reminder(site):
    site.notify(remind="1h")
    stored = list(site.harness.storage.meta.items(b"H/"))
    assert site.told(61) == []
    assert list(site.harness.storage.meta.items(b"H/")) == stored
    assert site.sink._recipients[0].due_in_s([]) == 3600


def test_another_kind_of_alarm_is_no_repeat_and_missing_hides_no_wrong_value(site):
    site.notify()
    for since_ms, state in enumerate(("above", "ok", "above", "ok", "above", "missing")):
        site.forward("site7/a", state, since_ms)
        assert len(site.told()) == 1
    site.stop()
    site.forward("site7/b", "above")
    site.forward("site7/b", "missing")
    (text,) = site.told()
    assert text.startswith("2 alarms: 1 above a limit, 1 without a value; 2 other alarms still open\n")


def test_the_repeat_of_a_forgotten_silence_is_left_out(site):
    site.notify()
    for expected in 1, 0:
        site.forward("site7/a", "silent", field="")
        assert len(site.told(60)) == expected
        site.run(site.board.gateways.forget(b"site7/a"))


def test_an_old_all_clear_that_a_gateway_sends_late_is_left_out(site):
    site.notify()
    now_ms = site.clock.now_ms()
    site.forward("site7/a", "above", origin_ms=now_ms - 1)
    assert len(site.told()) == 1
    site.stop()
    site.forward("site7/a", "ok", origin_ms=now_ms - 9)
    assert site.told() == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1))
def test_a_person_always_knows_what_is_open(site, seed):
    """Whenever the phone works, its last line of each open alarm says so, unless the sensor is muted."""
    chance = random.Random(seed)
    site.notify(remind="1h")
    sensors = ["cold/1", "cold/2", "site7/1", "site7/2"]
    is_open, believed, told_ms = dict.fromkeys(sensors, False), dict.fromkeys(sensors, False), {}
    acknowledged, muted_until_ms = set(), dict.fromkeys(sensors, 0)
    for _ in range(80):
        sensor, action = chance.choice(sensors), chance.random()
        if action < 0.6:
            is_open[sensor] = not is_open[sensor]
            acknowledged.discard(sensor)
            if sensor.startswith("cold"):
                site.temp(sensor, 9 if is_open[sensor] else 1)
            else:
                site.forward(sensor, "above" if is_open[sensor] else "ok")
        elif action < 0.7 and site.run(site.board.acknowledge(sensor.encode())):
            acknowledged.add(sensor)
        elif action < 0.8:
            muted_until_ms[sensor] = site.board.mutes.add(sensor.encode(), 30 * MINUTE_MS).until_ms
        elif action < 0.9:
            site.kill(is_synced=False)
        else:
            site.is_down = not site.is_down
        texts, now_ms = site.told(chance.choice([0, 0, 1, 25])), site.clock.now_ms()
        named_now = set()
        for line in "\n".join(texts).splitlines():
            if named := next((one for one in sensors if f"{one}:" in line), None):
                named_now.add(named)
                assert muted_until_ms[named] <= now_ms
                believed[named], told_ms[named] = "back to normal" not in line, now_ms
                assert "has been" not in line or named not in acknowledged or muted_until_ms[named]
        for one in [] if site.is_down else sensors:
            # A notification may go out just before the last reading is checked, but then another one follows.
            assert believed[one] == is_open[one] or one not in named_now
            if is_open[one] and muted_until_ms[one] <= now_ms:
                assert believed[one]
                assert one in acknowledged or now_ms - told_ms[one] <= 90 * MINUTE_MS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "text"),
    [
        (1, 'cold/1: temp no longer counts as missing. Its alarm "above 5" has been open.'),
        (7, "cold/1: temp is 7, above the limit of 5."),
    ],
)
def test_a_repaired_probe_is_not_reported_with_its_old_value(site, value, text):
    site.reload(cold(above=5, missing_after="1m", **{"for": "1m"}))
    site.notify()
    site.temps(9, 9, None, None)
    assert "missing" in site.told()[-1]
    site.temps(value, minute=4)
    assert site.told() == [text]
