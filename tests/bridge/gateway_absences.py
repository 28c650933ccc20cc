"""A gateway's seeded life with default limits: its bridge and its sink are away for weeks, beside a camera.

While their backlogs fit the room, they deliver every message. `tests/broker/model/untuned/keeping.py` has that check,
and those of what retention deletes and keeps. `make model KIND=gateway` runs it with fresh seeds.
"""

import random
from itertools import count

from tests.bridge.in_process import publish
from tests.bridge.seeded import report_of, without_warnings
from tests.bridge.untuned_gateway import BRIDGE, FILTERS, SINK, Site
from tests.broker.model.fleet import matches
from tests.broker.model.repeatable import repeatable
from tests.broker.model.untuned import sizes
from tests.broker.model.untuned.keeping import Keeping
from tests.broker.model.untuned.layout import DAY_S, READINGS
from tests.broker.model.untuned.promises import Message

STEPS = 12
# With their weights.
ACTIONS = {"quiet_days": 4, "busy_days": 4, "come_back": 3, "go_away": 2, "edit": 3, "stay_down": 1, "remove": 0.3}
DAYS = (1.5, 6.9, 8, 8, 15, 29, 89, 100)
ROUNDS_S = (31,) * 5  # in which a quiet log writes its messages, or retention seals a segment and deletes it
PATIENCE_S = (1, 1, 2, *[60] * 10)  # the pauses after which a message that hasn't come is lost


class Life:
    def __init__(self, site, seed):
        self._site, self._chance = site, random.Random(seed)
        chance = self._chance
        spare_kib, has_backups = chance.choice(sizes.SPARE_KIB), chance.random() < 0.5
        site.gateway.filesystem.capacity = sizes.disk_bytes(spare_kib, has_backups=has_backups)
        site.entries |= set(chance.choice([[], ["plant"], ["plant"], ["plant", "shed"]]))
        self._backups = sizes.Backups() if has_backups else None
        self.keeping = Keeping(site.gateway, self._awaited, site.patches)
        self._messages, self._frames = [], count()
        self._owed = {name: set() for name in FILTERS}
        self._just_sent = {name: set() for name in FILTERS}  # a kill may rewind a forwarder to them
        self._rewound = {name: set() for name in FILTERS}
        self.history = [f"{spare_kib} KiB to spare, backups: {has_backups}, entries: {sorted(site.entries)}"]

    async def live(self):
        await self._site.apply("restart")
        for _ in range(STEPS):
            await self._publish()
            (action,) = self._chance.choices(list(ACTIONS), list(ACTIONS.values()))
            await getattr(self, f"_{action}")()
            self.keeping.check()
        for name in self._site.forwarders:
            await self._catch_up(name)
        await self._pass_days(1)

    def _awaited(self):
        return [one for name in self._site.forwarders for one in self._owed[name] | self._rewound[name]]

    async def _wait(self, *pauses_s):
        await self._site.wait(*pauses_s)
        for name, numbers in self._site.arrived().items():
            messages = {self._messages[number] for number in numbers}
            self._owed[name] -= messages
            self._just_sent[name] |= messages

    # Messages.

    def _store(self, topic, payloads, messages):
        gateway, level = self._site.gateway, topic.partition("/")[0]
        log = gateway.storage.logs[level if level in self._site.entries else "other"]
        for offset, message in enumerate(messages, log.log_end_offset):
            self.keeping.appended(log.name, offset, message)
        publish(gateway, topic, *payloads)

    async def _publish(self):
        topic, times = self._chance.choice(READINGS), self._chance.choice([0, 0, 1, 1, 5, 50])
        self.history.append(f"{times} readings on {topic}")
        first, now_ms = len(self._messages), self._site.loop.clock.now_ms()
        messages = [Message(number, topic, 0, 0, now_ms) for number in range(first, first + times)]
        self._messages += messages
        for name, filters in FILTERS.items():
            if any(matches(one, topic) for one in filters):
                self._owed[name].update(messages)
        self._store(topic, [one.payload for one in messages], messages)
        await self._wait(1, 1)  # no kill loses them after this

    # Time.

    def _back_up(self, nights):
        if self._backups and nights:
            self._backups.rotate(self._site.gateway, nights)
        self.keeping.check()

    async def _let_retention_work(self):
        await self._wait(*ROUNDS_S[:3])
        self.keeping.check_kept()

    async def _quiet_days(self):
        await self._pass_days(self._chance.choice(DAYS))

    async def _pass_days(self, days):
        self.history.append(f"{days} days pass")
        await self._wait(*ROUNDS_S)
        for messages in self._just_sent.values():
            messages.clear()
        self._back_up(int(days))
        await self._wait(days * DAY_S)
        await self._let_retention_work()

    async def _busy_days(self):
        days, frames = self._chance.choice([2, 3, 4, 10]), self._chance.choice([3, 12, *[sizes.MOST_FRAMES] * 2])
        self.history.append(f"{days} days with {frames} frames each")
        for _ in range(days):
            for _ in range(frames):
                self._store(sizes.CAMERA, [sizes.frame(next(self._frames))], [None])
            self.keeping.check()
            await self._wait(ROUNDS_S[0])
            self._back_up(1)
            await self._wait(DAY_S)
        await self._let_retention_work()

    async def _stay_down(self):
        days = self._chance.choice(DAYS)
        self.history.append(f"the gateway is off for {days} days")
        await self._wait(*ROUNDS_S)
        await self._apply(self._chance.choice(["restart", "kill"]), days * DAY_S)
        await self._let_retention_work()

    # The targets and the operator.

    def _choose_forwarder(self):
        return self._chance.choice(list(self._site.forwarders))

    async def _go_away(self):
        name, is_paused = self._choose_forwarder(), self._chance.random() < 0.3
        self.history.append(f"{name} is {'paused' if is_paused else 'cut off'}")
        if is_paused:
            self._site.bridges.by_name[name].pause(is_paused=True)
        else:
            self._site.cut_off(name)
        await self._wait(1, 1)

    async def _come_back(self):
        name = self._choose_forwarder()
        await self._catch_up(name)
        if self._chance.random() < 0.6:
            self.history.append(f"{name} is cut off")
            self._site.cut_off(name)

    async def _catch_up(self, name):
        self.history.append(f"{name} catches up")
        self._site.reachable.add(name)
        forwarder = self._site.bridges.by_name[name]
        forwarder.pause(is_paused=False)
        for seconds in PATIENCE_S:
            await self._wait(seconds)
            if not forwarder.lag_records:
                break
        missing = sorted(one.number for one in self._owed[name] if not one.is_displaced)
        assert not missing, f"lost reading: {name} lacks {len(missing)}, the first is {self._messages[missing[0]]}"
        self._owed[name].clear()
        self._rewound[name].clear()

    async def _edit(self):
        site, chance = self._site, self._chance
        if chance.random() < 0.3:
            site.entries.add(chance.choice(["plant", "shed"]))
        site.forwarders[self._choose_forwarder()] = {"backoff": chance.choice(["1s", "5s", "30s"])}
        await self._apply(chance.choice(["reload", "restart", "kill"]))

    async def _remove(self):
        if len(self._site.forwarders) > 1:
            del self._site.forwarders[self._chance.choice([BRIDGE, SINK])]
            await self._apply(self._chance.choice(["reload", "restart"]))

    async def _apply(self, how, downtime_s=0):
        self.history.append(f"{how}: {self._site.forwarders}, entries: {sorted(self._site.entries)}")
        for name in FILTERS if how == "kill" else ():
            self._rewound[name] |= self._just_sent[name]
        await self._site.apply(how, downtime_s)


def failure_of(seed):
    """Run a seed. Return the broken check and the steps, or "" if it passes."""
    random.seed(seed)  # for the jitter of the backoff
    with without_warnings(), repeatable(seed), Site() as site:
        return site.loop.run_until_complete(report_of(Life(site, seed)))
