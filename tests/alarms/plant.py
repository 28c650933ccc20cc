"""Sensors that repeat uploads, break, run on local time, and sit behind a mosquitto gateway that reconnects.

Their alarms are judged by the physical truth (`truth.py`), and compared with the manual (`model.py`).
`make model KIND=alarms` tries fresh seeds.
"""

import asyncio
import json
import random
import tempfile
from collections import Counter, defaultdict
from itertools import count
from pathlib import Path
from unittest.mock import patch

from highway.broker.operations import broker_uptime
from highway.mqtt import V311, ConnectPacket
from tests.alarms.cold_store import WatchedSite
from tests.alarms.fleet import Fleet, as_in_the_model
from tests.alarms.model import MINUTE, NEVER, SECOND
from tests.alarms.truth import FAULT, NULL, Measurement, Truth, TruthError
from tests.harness import packets

TOPICS = ("cold/1", "cold/2", "cold/3", "door/1", "door/2")  # the doors report only changes
PERIOD_S = 120
PERIODS = 120
HOUR = 60 * MINUTE
LEVELS = (5, 15, 15, 30)  # all are outside the hysteresis bands of the fleet's rules
BROKEN_VALUES = {FAULT: 85, NULL: None}
_REPORTED_EVENTS = 60


class Device:
    """A sensor with a buffer, which publishes with QoS 1. A message is a tuple of measurements."""

    def __init__(self, plant, topic):
        self.plant = plant
        self.topic = topic
        chance = self.chance = plant.chance
        self.only_changes = topic.startswith("door")
        group = topic[:4]
        silent_after = plant.fleet.silent_after[group]
        self.truth = Truth(plant.fleet.rules[group, "x"], only_changes=self.only_changes, silent_after=silent_after)

        self.is_behind_gateway = chance.random() < 0.5
        self.has_will = not self.is_behind_gateway and chance.random() < 0.3
        self.zone = chance.choice([0, 0, 0, 0, HOUR, HOUR, -5 * HOUR, None])  # None: it sends no timestamps
        self.has_summer_time = self.zone is not None and chance.random() < 0.3
        self.list_length = 1 if self.only_changes or self.zone is None else chance.choice([1, 1, 3, 8])
        self.sends_newest_first = self.zone is not None and chance.random() < 0.6
        self.drop_rate = chance.choice([0.2, 0.5, 0.8])  # of its link, during an upload

        self.level = chance.choice(LEVELS)
        self.probe = chance.choice([None] * 6 + [FAULT, NULL])
        self.is_dead = self.is_offline = self.is_summer = False
        self._numbers = count(1)
        self._measured_state = None
        self._list = []
        self._buffer = []
        self._unacknowledged = []

    def live_one_period(self):
        self._change()
        condition = self.truth.note_state(self.level, self.probe, self.plant.now, is_dead=self.is_dead)
        if self.is_dead:
            self._measured_state = None
            return
        state = self.probe or self.level
        if not self.only_changes or state != self._measured_state:
            self._measured_state = state
            self._measure(condition)
        if not self.is_offline:
            self._upload()

    def _change(self):
        chance = self.chance
        before = self.level, self.probe, self.is_dead, self.is_summer
        if chance.random() < (0.25 if self.only_changes else 0.12):
            self.level = chance.choice(LEVELS)
        if chance.random() < (0.06 if self.probe else 0.012):
            self.probe = None if self.probe else chance.choice([FAULT, NULL])
        self.is_dead ^= chance.random() < (0.05 if self.is_dead else 0.01)
        self.is_summer ^= self.has_summer_time and chance.random() < 0.025
        self.is_offline ^= chance.random() < (0.2 if self.is_offline else 0.06)
        if before != (after := (self.level, self.probe, self.is_dead, self.is_summer)):
            self.plant.tell(self.topic, "level {}, broken probe {}, dead {}, summer time {}".format(*after))

    def _measure(self, condition):
        now, number = self.plant.now, next(self._numbers)
        timestamp = None if self.zone is None else now + self.zone + self.is_summer * HOUR
        value = BROKEN_VALUES[self.probe] if self.probe else round(self.level + number / 1000, 3)
        self._list.append(Measurement(number, now, timestamp, value, condition))
        if len(self._list) == self.list_length:
            self._buffer.append(tuple(self._list))
            self._list = []

    def _upload(self):
        """Send the buffer. After a drop of the link, QoS 1 first sends the unacknowledged messages again."""
        chance = self.chance
        if self.sends_newest_first and self._buffer and chance.random() < 0.7:
            self._buffer.insert(0, self._buffer.pop())
        while waiting := self._unacknowledged + self._buffer:
            drops = chance.random() < (self.drop_rate if len(waiting) > 1 or self._unacknowledged else 0.03)
            sent = waiting[: chance.randint(1, len(waiting) + 1)] if drops else waiting
            for message in sent:
                self.plant.publish(self, message)
            self._buffer = waiting[len(sent) :]
            self._unacknowledged = sent[len(sent) - min(len(sent), chance.choice([0, 1, 1, 3])) :] if drops else []
            if drops:
                self.plant.lose_link(self)
                self.is_offline = chance.random() < 0.3
            if self.is_offline:
                return


class Mosquitto:
    """mosquitto's bridge with its default settings. Its sensors publish with the retain flag."""

    def __init__(self, plant):
        self.plant = plant
        self.copies = plant.chance.choice([1, 2])  # of each retained message, at each connect
        self._client = None
        self._queue = []
        self._recent = []  # the messages of this period, whose acknowledgements a drop of the link can lose
        self._retained = {}
        self._last_forwarded = {}  # by device
        self._connected_at = 0

    def publish(self, device, message):
        self._retained[device] = message
        if self._client is None:
            self._queue.append((device, message))
        else:
            self._forward(device, message, was_queued=False)
            self._recent.append((device, message))

    def live_one_period(self):
        chance = self.plant.chance
        if self._client is not None and chance.random() < 0.1:
            self.disconnect()
        if self._client is None and chance.random() < 0.4:
            self._connect()
        self._recent = []

    def disconnect(self):
        if self._client is not None:
            self._client.drop()
            self._client = None
            self._queue = self._recent[self.plant.chance.randint(0, len(self._recent)) :]

    def _connect(self):
        self._client = self.plant.site.harness.unsettled(ConnectPacket(V311, "site7", is_bridge=True).encode())
        self.plant.site.harness.settle()
        self._connected_at = self.plant.now
        while self._queue:
            self._forward(*self._queue.pop(0), was_queued=True)
        for device, message in [*self._retained.items()] * self.copies:
            self.plant.tell(device.topic, "mosquitto resends the retained message")
            self._forward(device, message, was_queued=False)

    def _forward(self, device, message, *, was_queued):
        payload = json.dumps(payload_of(message)).encode()
        is_unchanged = payload == self._last_forwarded.get(device)
        self._last_forwarded[device] = payload
        self._client.send(packets.publish(device.topic, payload, retain=True))
        looks_resent = is_unchanged and self.plant.now - self._connected_at < 10 * SECOND
        self.plant.note_stored(device, message, was_queued=was_queued, looks_resent=looks_resent)


def payload_of(message):
    readings = [{"x": one.value} | ({} if one.timestamp is None else {"at": one.timestamp}) for one in message]
    return readings[0] if len(readings) == 1 else {"all": readings}


class Plant:
    """Runs the devices against a site, and judges each alarm message as soon as it is sent."""

    def __init__(self, site, chance):
        self.site = site
        self.chance = chance
        self.fleet = Fleet(chance, TOPICS, 2 * PERIOD_S * SECOND)
        for group in self.fleet.places:
            self.fleet.set_rule(group, "y", None, 0)
        self.devices = {topic: Device(self, topic) for topic in TOPICS}
        self.gateway = Mosquitto(self)
        self.sent = defaultdict(list)  # by topic: the alarm messages about its value
        self.difference = ""  # the first one from the manual
        self._silent = set()
        site.clock.advance(1)  # or the start would put the time of the storage a millisecond ahead
        site.kill(*self.fleet.entries())
        self._connect_clients()

    @property
    def now(self):
        return self.site.now_ms()

    @property
    def excused(self):
        """How often each `Excuse` was needed."""
        return sum((device.truth.excused for device in self.devices.values()), Counter())

    def _connect_clients(self):
        self._pager = self.site.harness.connect("pager", clean=False)
        self._probe = self.site.harness.connect("probe")

    def run(self):
        for _ in range(PERIODS):
            for device in self.devices.values():
                device.live_one_period()
            self._wait(PERIOD_S // 2)
            self._judge_states()
            if self.chance.random() < 0.02:
                self._restart()
            self._wait(PERIOD_S // 2)
            self.gateway.live_one_period()
        assert not self.difference, self.difference

    def tell(self, topic, event):
        self.fleet.story[topic].append((self.now, event))

    def publish(self, device, message):
        if device.is_behind_gateway:
            self.gateway.publish(device, message)
        else:
            self._probe.send(packets.publish(device.topic, json.dumps(payload_of(message)).encode()))
            self.note_stored(device, message)

    def note_stored(self, device, message, *, was_queued=False, looks_resent=False):
        self.fleet.expect(device.topic, payload_of(message), self.now, is_retained_copy=looks_resent)
        device.truth.note_message(message, self.now, was_queued=was_queued, looks_resent=looks_resent)
        self._judge_messages()

    def lose_link(self, device):
        if device.has_will:
            self.site.lose(device.topic, {})
            self.fleet.expect(device.topic, {}, self.now, is_will=True)
            device.truth.note_will()
        self._wait(2)

    def _wait(self, seconds):
        self.site.harness.advance(seconds)
        for topic, device in self.devices.items():
            device.truth.note_waiting()
            self.fleet.models[topic].wait_until(self.now)
        self.site.run(self.site.watch.check())
        self._judge_messages()

    def _restart(self):
        outage_s = 5
        self.gateway.disconnect()
        self._pager.drop()  # which stores its position
        self.site.run(self.site.watch.store())
        self.site.run(self.site.values.close())
        self.site.clock.advance(outage_s)
        for topic, device in self.devices.items():
            self.tell(topic, "the broker restarts")
            self.fleet.models[topic].pause(outage_s * SECOND)
            device.truth.note_outage(outage_s * SECOND)
        self.site.kill()
        self._connect_clients()

    def _judge_messages(self):
        while self.site.run(self.site.values.check()):
            pass
        for message in self._pager.drain():
            alarm = json.loads(message.payload)
            topic, state = alarm["topic"], alarm["state"]
            truth = self.devices[topic].truth
            self.tell(topic, f"ALARM {state} {alarm.get('value')}")
            if alarm.get("field"):
                self.sent[topic].append(as_in_the_model(alarm))
                if state == "ok":
                    self._judge(topic, truth.judge_all_clear, alarm["value"])
            elif state == "ok":
                assert topic in self._silent, self._report(topic, "`ok` without an open `silent` alarm")
                self._silent.remove(topic)
                self._judge(topic, truth.judge_end_of_silence)
            else:
                self._silent.add(topic)

    def _judge_states(self):
        for topic, device in self.devices.items():
            kinds = {alarm.state for alarm in self.site.values.open.get(topic.encode(), ())}
            self._judge(
                topic, device.truth.judge_state, kinds | ({"silent"} if topic in self._silent else set()), self.now
            )

            model = self.fleet.models[topic]
            if self.sent[topic] != model.sent["x"] and not self.difference:
                # The run goes on, because a contradiction of the truth is the better report.
                summary = f"the manual predicts {model.sent['x'][-2:]}, but the broker sent {self.sent[topic][-2:]}"
                self.difference = self._report(topic, summary)

    def _judge(self, topic, judge, *arguments):
        try:
            judge(*arguments)
        except TruthError as error:
            raise TruthError(self._report(topic, str(error))) from None

    def _report(self, topic, summary):
        rule = f"{topic}: {self.devices[topic].truth.rule}, silent_after={self.fleet.silent_after[topic[:4]]}"
        return "\n".join(map(str, [summary, rule, *self.fleet.story[topic][-_REPORTED_EVENTS:], (self.now, "now")]))


def run_seed(folder, seed):
    """Return the plant after its run. Raises AssertionError."""
    # A step of the manual clock is no outage.
    with asyncio.Runner() as runner, patch.object(broker_uptime, "BREAK_S", NEVER):
        plant = Plant(WatchedSite(folder, runner), random.Random(seed))
        try:
            plant.run()
        finally:
            plant.site.harness.dispose()
    return plant


def failure_of(seed):
    """Run a seed. Return the broken rule and the sensor's last events, or "" if it passes."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            run_seed(Path(folder), seed)
        except AssertionError as error:
            return str(error) or repr(error)
    return ""
