"""Which description applies to a reading: that of its log, completed by its topic's entry, and corrected."""

import json
import random

import pytest

from highway.broker.stored_descriptions import description_puts, read_descriptions
from highway.config import Source
from highway.config.last_run import descriptions_after
from highway.readings.batched_readings import split
from highway.readings.borrowed_keys import borrowed_keys
from highway.readings.decoding import Column, Decoder, as_columns
from highway.storage.checkpoint.meta import Meta

ARRIVAL_MS = 1_800_000_000_000  # 2027-01-15
DECEMBER_S = 1_797_000_000
TENTHS = {"topic": "road/+", "log": "road", "fields": {"temp": {"scale": 0.1}}}
DATED = {**TENTHS, "time_field": "ts"}


class Site:
    """The descriptions of a site after some edits, as both the broker and a command see them."""

    def __init__(self, *entries, **keys):
        self.state = Meta()
        self.edit(*entries, **keys)

    def edit(self, *entries, **keys):
        settings = Source(values={"topics": list(entries), **keys}, environ={}).load()
        self.descriptions = descriptions_after(read_descriptions(self.state), settings)
        self.state.update(description_puts(self.state, self.descriptions))
        assert read_descriptions(self.state).items() <= self.descriptions.items()
        assert not description_puts(self.state, self.descriptions)
        return self

    def read(self, log, *messages, fields=("temp",), time_field=None):
        """Return the time and the values of each reading."""
        records = [
            (n, 0, ARRIVAL_MS, topic.encode(), b"", json.dumps(one).encode()) for n, (topic, one) in enumerate(messages)
        ]
        decoder = Decoder([Column(name, (name,)) for name in fields], time_field, self.descriptions[log])
        parts = map(decoder.decode, split(as_columns(records), decoder.description))
        return [row for times, values in parts for row in zip(times, *values, strict=True)]

    def temps(self, log, *topics):
        return [temp for _, temp in self.read(log, *((topic, {"temp": 215}) for topic in topics))]


@pytest.mark.parametrize("keys", [{}, {"unmatched": "reject"}])
def test_a_late_entry_describes_its_past_in_other_until_it_is_removed(keys):
    site = Site().edit(TENTHS, **keys)
    assert site.temps("other", "road/1", "door", "road/2") == [21.5, 215, 21.5]
    assert site.edit({"topic": "door"}, **keys).temps("other", "road/1") == [215]


@pytest.mark.parametrize("topic", ["#", "$aws/+"])
def test_any_entry_describes_its_past_in_other(topic):
    site = Site().edit({**TENTHS, "topic": topic})
    assert site.temps("other", topic.replace("#", "a").replace("+", "a")) == [21.5]


def test_only_the_entry_that_takes_the_topic_describes_it():
    assert Site({"topic": "road/1"}, TENTHS).temps("other", "road/1", "road/2") == [215, 21.5]


def test_a_described_field_keeps_its_keys_and_corrections_and_another_is_filled_in():
    corrected = {"temp": {"add": 1}, "wind": {"add": 2}}
    probe = {"topic": "road/1", "log": "probe", "fields": {"temp": {"path": "t"}, "wind": {"scale": 2}}}
    site = Site({**probe, "corrections": [{"fields": corrected}]}, TENTHS)
    readings = site.read(
        "road", *((topic, {"temp": 215, "wind": 4}) for topic in ("road/1", "road/2")), fields=corrected
    )
    assert [values for _, *values in readings] == [[21.5, 10], [21.5, 4]]


def test_a_log_without_an_entry_keeps_its_description_and_follows_its_successors():
    general = {"topic": "#", "log": "all"}
    site = Site(TENTHS, general).edit({**TENTHS, "fields": {"temp": {"scale": 0.2}}}, {**general, "log": "new"})
    assert site.temps("all", "road/1", "door") == [43, 215]
    assert site.edit({**TENTHS, "log": "renamed"}).temps("road", "road/1") == [43]


def test_time_keys_and_lists_are_borrowed_and_the_order_of_the_log_stays():
    site = Site({**DATED, "readings": "rows"})
    rows = {"rows": [{"ts": DECEMBER_S, "temp": 10}, {"ts": DECEMBER_S + 1, "temp": 20}]}
    assert site.read("other", ("door", {"temp": 1, "ts": DECEMBER_S}), ("road/1", rows), ("door", rows)) == [
        (ARRIVAL_MS, 1),
        (1000 * DECEMBER_S, 1),
        (1000 * DECEMBER_S + 1000, 2),
        (ARRIVAL_MS, None),
    ]
    assert site.read("other", ("road/1", rows), time_field="$commit_ms") == [(ARRIVAL_MS, 1), (ARRIVAL_MS, 2)]


def test_own_time_keys_stay():
    probe = {"topic": "road/1", "log": "probe", "time_field": "at", "fields": {"ts": {"path": "at"}}}
    assert Site(probe, DATED).read("road", ("road/1", {"ts": DECEMBER_S, "at": 5})) == [(1000 * DECEMBER_S, None)]


@pytest.mark.parametrize(("kind", "sent"), [("float", 3), ("float", "ERROR"), ("boolean", True), ("text", "open")])
def test_a_bad_period_has_no_values_of_any_type(kind, sent):
    correction = {"until": "2027-01-01", "fields": {"v": {"valid": False}}}
    site = Site({**DATED, "topic": "$aws/+", "fields": {"v": {"type": kind}}, "corrections": [correction]})
    readings = site.read("road", ("$aws/1", {"v": sent, "ts": DECEMBER_S}), ("$aws/1", {"v": sent}), fields=["v"])
    assert [value for _, value in readings] == [None, sent]


def test_a_mixed_batch_gives_what_each_message_gives_alone():
    chance = random.Random(1)
    corrections = [{"topic": f"road/{number}", "fields": {"temp": {"add": number}}} for number in range(3)]
    corrections.append({"until": "2027-01-01", "fields": {"temp": {"path": "t", "scale": 1}}})
    site = Site({**DATED, "corrections": corrections})
    messages = [
        (
            chance.choice(["door", *(f"road/{number}" for number in range(5))]),
            {"t": number, "temp": -number, "ts": time_s},
        )
        for number, time_s in enumerate(chance.choices([DECEMBER_S, ARRIVAL_MS // 1000, None], k=100))
    ]
    fields = "temp", "t", "$commit_ms"
    for log in "road", "other":
        alone = [row for one in messages for row in site.read(log, one, fields=fields)]
        assert site.read(log, *messages, fields=fields) == alone
    assert site.read("other", ("road/2", {"t": 20, "ts": DECEMBER_S})) == [(1000 * DECEMBER_S, 22)]


def test_other_stores_only_the_names_of_its_successors():
    fields = {f"field_{number}": {"scale": 0.1, "unit": "km/h"} for number in range(20)}
    site = Site(*({"topic": f"site/{number}/#", "fields": fields} for number in range(10)))
    (stored,) = (value for key, value in site.state.items(b"") if key.endswith(b"other"))
    assert b"site-9" in stored
    assert b"field_" not in stored


def test_only_entries_that_may_decide_a_time_are_recorded_in_a_history():
    def marked(*entries):
        return borrowed_keys(Site(*entries).descriptions["other"])

    assert marked(TENTHS) == marked()
    assert marked(DATED) == marked({"topic": "door", "fields": ["open"]}, {**DATED, "fields": ["wind"]})
    assert (
        len({marked(), marked(DATED), marked({"topic": "road/1"}, DATED), marked({**DATED, "time_field": "at"})}) == 4
    )
