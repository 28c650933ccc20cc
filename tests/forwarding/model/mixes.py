"""The mixes: a kind of target, the traffic of a site, a fault, and a variant."""

from itertools import product
from typing import NamedTuple

from tests.forwarding.refusing_targets import KINDS, TARGETS, MqttTarget


class Traffic(NamedTuple):
    topics: int
    period_s: int  # the time between two readings of a topic
    burst: int = 1  # the number of messages that make up a reading

    @property
    def per_second(self):
        return self.topics * self.burst / self.period_s


SITES = {
    "one": Traffic(1, 60),
    "fast": Traffic(1, 1),
    "quiet": Traffic(10, 60),
    "streams": Traffic(10, 20),  # also sends a QoS 0 message each second
    "plant": Traffic(20, 5),
    "fleet": Traffic(1000, 300),
    "busy": Traffic(10, 1, burst=10),
    "lone": Traffic(1, 1, burst=20),
}
FAULTS = {
    "none": "the target accepts everything",
    "single": "one bad message",
    "run": "20 bad messages in a row on one topic",
    "all": "10 bad messages in a row on every topic, or 3 in a fleet",
    "each": "one bad message on every topic, or on 100 in a fleet",
    "topic": "one topic is bad for ever",
    "third": "a third of the topics are bad for ever",
    "share": "2% of all messages are bad, for ever",
    "flaky": "the same, and the target also refuses 2% of all attempts by chance",
    "blip": "the target refuses everything for 20 s",
    "short": "the same for 2 minutes, which is too short to try a whole backlog",
    "outage": "the same for 10 minutes",
    "quota": "the same for an hour, or for half an hour above 0.5 messages a second",
    "mixed": "the same for 10 minutes, and one topic is bad for ever",
    "queue": "a queue is full for 2 minutes, and then empties at three times the site's rate",
    "slow": "for 5 minutes, a full queue empties at a third of the site's rate",
    "trickle": "for 2 minutes, a full queue frees one place every 10 s",
    "filling": "a queue fills up in the middle of a backlog, and is full for 2 minutes",
    "altered": "for 2 minutes, the table has a further column that needs a value",
}
OUTAGES_S = {
    "blip": 20,
    "short": 120,
    "outage": 600,
    "quota": 3600,
    "mixed": 600,
    "queue": 120,
    "slow": 300,
    "trickle": 120,
    "filling": 120,
    "altered": 120,
}
RUNS = {"single": 1, "each": 1, "run": 20, "all": 10}  # the bad messages in a row on each affected topic
BY_CHANCE = ("queue", "slow", "trickle", "flaky")  # the target accepts some good messages, and refuses others
VARIANTS = {
    "plain": "all settings have their defaults",
    "restart": "the broker restarts once during the fault",
    "interval": "the bridge has a `send_interval`",
    "backlog": "the fault begins at the start, when many messages already wait",
}
SEND_INTERVAL_S = 60
BACKLOG = 3000
WITH_REASONS = ("postgresql", "highway", "highway3")  # the targets that say why they refuse


class Mix(NamedTuple):
    kind: str
    site: str
    fault: str
    variant: str = "plain"

    def __str__(self):
        return "-".join(self)

    @property
    def traffic(self):
        return SITES[self.site]

    @property
    def is_bridge(self):
        return issubclass(TARGETS[self.kind], MqttTarget)

    @property
    def disconnects(self):
        return TARGETS[self.kind].disconnects

    @property
    def send_interval_s(self):
        return SEND_INTERVAL_S if self.variant == "interval" else 0

    @property
    def is_possible(self):
        if self.traffic.topics == 1 and self.fault in ("all", "each", "topic", "third", "mixed"):
            return False  # the same as `run`, or no good message is left
        if self.kind in WITH_REASONS and self.fault in BY_CHANCE:
            return False
        return self.is_bridge or (self.site != "streams" and self.variant != "interval")


def _combined(kinds, sites, faults, variant="plain"):
    mixes = (Mix(*parts, variant) for parts in product(kinds, sites.split(), faults.split()))
    return [mix for mix in mixes if mix.is_possible]


# `trickle`, `short` and `filling` need a long backlog, and `altered` a table.
_EVERY_FAULT = " ".join(fault for fault in FAULTS if fault not in ("trickle", "short", "filling", "altered"))
_ALL_BUT_QUOTA = _EVERY_FAULT.replace("quota", "")
# The whole product would take an hour. Apart from `quiet` and `plant`, a site gets the faults that its shape affects.
MIXES = [
    *_combined(KINDS, "quiet", _EVERY_FAULT),
    *_combined(KINDS, "plant", _ALL_BUT_QUOTA),
    *_combined(KINDS, "one", "single run share outage"),
    *_combined(KINDS, "fast", "run share flaky outage queue slow"),
    *_combined(KINDS, "streams", "single outage mixed queue"),
    *_combined(["http", "puback", "closing"], "fleet", "all each outage"),
    *_combined(KINDS, "busy", "none single blip"),
    *_combined(["http", "puback"], "lone", "run trickle"),
    *_combined(WITH_REASONS, "quiet", _ALL_BUT_QUOTA),
    *_combined(WITH_REASONS, "plant", "none all each share outage mixed"),
    *_combined(TARGETS, "quiet", "each share outage mixed slow", "restart"),
    *_combined(TARGETS, "plant", "run each blip queue", "restart"),
    *_combined(TARGETS, "plant", "none single each share outage slow", "interval"),
    *_combined(TARGETS, "quiet", "run outage", "backlog"),
    *_combined(TARGETS, "one", "short", "backlog"),
    *_combined(["puback", "syncing"], "one quiet plant", "filling", "backlog"),
    *_combined(["syncing"], "busy", "single blip"),
    *_combined(["postgresql"], "quiet plant", "altered"),
    *_combined(["postgresql"], "quiet", "altered", "restart"),
]
