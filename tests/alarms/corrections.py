"""The model of "Effects of editing a rule" for `only_changes` sensors, and an operator who keeps correcting a field.

Unlike `model.py`, it keeps the payloads, because an edit gives them another meaning. It predicts the open alarms once
all timers have expired, and not the times of their messages.
"""

from dataclasses import dataclass, replace

from tests.alarms.model import BAD, OMITTED

PLAIN, WILLS, LISTS = TOPICS = ("door/plain", "door/wills", "door/lists")
SETTLE_S = 1200  # longer than all timers
_ALWAYS_VALID = 15
_SENT = [5, _ALWAYS_VALID, 22.5, 30, 60, 120, "open", None]
_FIELD_KEYS = {
    "path": ["a", "b", "never_sent"],
    "type": ["float", "float", "integer", "text"],
    "scale": [None, 2, 3],
    "valid": [None, (0, 50), (0, 150)],
}
_THRESHOLDS = [{"above": 40}, {"above": 100}, {"below": 10}, {"above": 40, "below": 10}]
_TIME_KEYS = [{"time_field": "ts"}, {"time_field": None}, {"time_format": "%Y-%m-%d %H:%M"}, {"time_zone": "+05:00"}]


@dataclass(frozen=True)
class Keys:
    """The keys of the entry, and of its only field."""

    thresholds: dict
    for_s: int
    missing_after: str | None
    path: str = "a"
    type: str = "float"
    scale: int | None = None
    valid: tuple | None = None
    readings: str | None = None

    @property
    def limits(self):
        return {"equals": "open"} if self.type == "text" else self.thresholds

    @property
    def decoding(self):
        return (self.path, self.type) if self.type == "text" else (self.path, self.type, self.scale, self.valid)

    def entry(self, **time_keys):
        alarm = self.limits | {"for": f"{self.for_s}s", "missing_after": self.missing_after}
        field = {"path": self.path, "type": self.type}
        if self.type != "text":
            field |= {"scale": self.scale, "valid": self.valid}
            alarm["margin"] = 0
        entry = {"topic": "door/+", "only_changes": True, "time_field": "at", "readings": self.readings, **time_keys}
        return _without_none(entry) | {"fields": {"x": _without_none(field) | {"alarm": _without_none(alarm)}}}

    def value_in(self, payload):
        content = payload["all"][0] if self.readings and "all" in payload else payload
        if self.path not in content:
            return OMITTED
        sent = content[self.path]
        if sent is not None and self.type == "text":
            return str(sent)
        if sent in (None, "open"):
            return BAD
        value = sent * (self.scale or 1)
        if self.type == "integer" and value % 1:
            return BAD
        return value if self.valid is None or self.valid[0] <= value <= self.valid[1] else BAD

    def is_fault(self, payload):
        """Return whether the payload has a number outside `valid`."""
        content = payload["all"][0] if self.readings and "all" in payload else payload
        sent = content.get(self.path)
        if self.type == "text" or self.valid is None or not isinstance(sent, int | float):
            return False
        return not self.valid[0] <= sent * (self.scale or 1) <= self.valid[1]

    def violated_by(self, value):
        tests = {"equals": lambda one: value == one, "above": lambda one: value > one, "below": lambda one: value < one}
        return {kind for kind, threshold in self.limits.items() if tests[kind](threshold)}


def _without_none(keys):
    return {key: value for key, value in keys.items() if value is not None}


class HeldField:
    """The last value of one sensor."""

    def __init__(self):
        self.messages = []
        self.value = OMITTED
        self.was_valid = False
        self.had_fault = False
        self.only_by_former_rule = False  # it was valid only before an edit that found no value

    def receive(self, keys, payload, *, is_will):
        self.messages.append((payload, is_will))
        value = keys.value_in(payload)
        is_ignored = value == BAD and (is_will or keys.missing_after == "never")
        if value != OMITTED and not is_ignored:
            self.value = value
            self.was_valid |= value != BAD
            self.had_fault |= keys.is_fault(payload)
            self.only_by_former_rule &= value == BAD

    def is_found_again(self, keys):
        """Return whether the stored messages still give the value. After an edit of `readings`, they may not."""
        again = HeldField()
        for payload, is_will in self.messages:
            again.receive(keys, payload, is_will=is_will)
        return again.value == self.value

    def edit(self, old, new):
        has_no_value = self.value == OMITTED or not self.was_valid
        if old.decoding != new.decoding or (old.readings != new.readings and has_no_value):
            messages, was_valid, was_bad = self.messages, self.was_valid, self.value == BAD
            self.messages, self.value, self.was_valid = [], OMITTED, False
            self.had_fault = False
            for payload, is_will in messages:
                self.receive(new, payload, is_will=is_will)
            self.only_by_former_rule = self.value == OMITTED
            if self.value == OMITTED:  # for all that the broker knows, the good value has only expired
                self.was_valid = was_valid
            if was_bad and not was_valid and self.value == BAD and new.missing_after and old.path == new.path:
                self.was_valid = False  # a stated limit: an earlier value that the edit makes valid doesn't count

    def follow_broker(self, keys, found):
        """The manual leaves open whether a field stays expected after an edit that found no value."""
        if self.only_by_former_rule and self.value == BAD and not keys.missing_after and "missing" not in found:
            self.was_valid = False

    def alarms(self, keys, before):
        """Return the open alarms after a long wait that began with the alarms `before`."""
        if self.value == OMITTED:
            return before
        if self.value != BAD:
            return keys.violated_by(self.value)
        # An invalid value neither fires nor clears a threshold alarm.
        return before | ({"missing"} if self.was_valid or self.had_fault or keys.missing_after else set())


class Corrections:
    """Takes random steps with a site, and compares its open alarms with the model."""

    STEPS = 100

    def __init__(self, site, chance):
        self.site = site
        self.chance = chance
        missing_after = chance.choice([None, "1m", "1m", "never"])
        self.keys = Keys(chance.choice(_THRESHOLDS), chance.choice([0, 120, 120]), missing_after)
        self.fields = {topic: HeldField() for topic in TOPICS}
        self.story = [self.keys]
        self.message_count = 0
        self.weights = {
            self.send: 30,
            self.edit_the_field: 20,
            self.edit_the_thresholds: 5,
            self.edit_readings: 4,
            self.edit_the_time_keys: 2,
            self.wait: 12,
            self.crash: 4,
            self.compare_alarms: 25,
        }
        site.kill(self.keys.entry())
        self._publish(WILLS, {})  # a new rule doesn't search a topic that has had only wills

    def _publish(self, topic, values, *, is_will=False):
        self.site.harness.advance(1)
        reading = {"at": self.site.now_ms(), **values}
        payload = {"all": [reading]} if topic == LISTS else reading
        self.story.append((topic, payload, "will" * is_will))
        (self.site.lose if is_will else self.site.send)(topic, payload)
        self.fields[topic].receive(self.keys, payload, is_will=is_will)

    def send(self):
        topic = self.chance.choice(TOPICS)
        values = {path: self.chance.choice(_SENT) for path in self.chance.choice(["a", "b", "ab"])}
        self._publish(topic, values, is_will=topic == WILLS and self.chance.random() < 0.3)

    def _apply(self, entry):
        way = self.chance.choice([self.site.reload, self.site.kill])
        self.story.append((way.__name__, entry))
        self.site.harness.advance(1)
        self.site.run(self.site.watch.store())  # as it does each minute
        way(entry)

    def _edit(self, **changes):
        old, self.keys = self.keys, replace(self.keys, **changes)
        is_reversible = all(field.is_found_again(old) for field in self.fields.values())
        for field in self.fields.values():
            field.edit(old, self.keys)
        self._apply(self.keys.entry())
        if not is_reversible:
            # Apply the edit now. If it were taken back before the next check, the broker would keep the value.
            self._open_alarms()

    def edit_the_field(self):
        names = self.chance.sample(list(_FIELD_KEYS), self.chance.choice([1, 1, 1, 2]))
        self._edit(**{name: self.chance.choice(_FIELD_KEYS[name]) for name in names})

    def edit_the_thresholds(self):
        self._edit(thresholds=self.chance.choice(_THRESHOLDS))

    def edit_readings(self):
        self.compare_alarms()
        self._edit(readings=None if self.keys.readings else "all")
        self.compare_alarms()

    def edit_the_time_keys(self):
        """Edit them and take the edit back, after backfill that only the first keys recognise."""
        self._publish(PLAIN, dict.fromkeys("ab", _ALWAYS_VALID))
        self.site.send(PLAIN, {"at": self.site.yesterday_ms, "a": 5, "b": "open"})
        self.compare_alarms()
        count = self.message_count
        for time_keys in self.chance.choice(_TIME_KEYS), {}:
            self._apply(self.keys.entry(**time_keys))
            self.compare_alarms()
        assert self.message_count == count, self._report()

    def wait(self):
        self._open_alarms()
        self.story.append("a short wait")
        self.site.harness.advance(self.chance.choice([0, 30, 90]))
        self._open_alarms()

    def crash(self):
        self.story.append("a crash")
        self.site.run(self.site.watch.store())
        self.site.run(self.site.values.check(), turns=self.chance.randint(1, 12))
        self.site.kill(self.keys.entry())

    def _open_alarms(self):
        self.message_count += len(self.site.alarms())
        return {topic: {one.state for one in self.site.values.open.get(topic.encode(), ())} for topic in TOPICS}

    def compare_alarms(self):
        before = self._open_alarms()
        self.story.append(("a long wait", before))
        self.site.harness.advance(SETTLE_S)
        found = self._open_alarms()
        for topic, field in self.fields.items():
            field.follow_broker(self.keys, found[topic])
        expected = {topic: field.alarms(self.keys, before[topic]) for topic, field in self.fields.items()}
        self.story.append(("expected", expected, "found", found))
        assert found == expected, self._report()
        self.story.pop()

    def _report(self):
        return "\n".join(map(str, self.story))
