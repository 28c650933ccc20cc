"""`config diff`, a reload and a start give the same warnings of edits that affect a history."""

# ruff: noqa: F811  the fixture `site`

import pytest
import yaml

from highway.config import Source
from highway.config.changes.history_changes import HistoryRules, StoredHistories, history_warnings
from highway.config.changes.plan import make_plan
from highway.server.history_check import logs_with_messages
from tests.history.edited_site import site  # noqa: F401

PLAIN = {"topic": "room/+", "log": "rooms", "time_field": "ts"}
ROOMS = PLAIN | {"history": "10y"}
LAB = {"topic": "room/lab", "log": "lab"}
LONG_LAB = LAB | {"history": "10y"}
SCALED = {"fields": {"n": {"scale": 0.1}}}
COUNTED = ROOMS | {"fields": {"n": {}}}
BAD_WEEK = {"corrections": [{"from": "2020-02-01", "until": "2020-02-08", "fields": {"n": {"valid": False}}}]}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "warning"),
    [
        ([ROOMS], [LAB, ROOMS], "room/lab stops getting a history"),
        ([ROOMS], [PLAIN], "room/+ stops getting a history"),
        (
            [COUNTED],
            [LONG_LAB | SCALED, COUNTED],
            "`fields` don't apply to the readings that room/lab has in log rooms",
        ),
        ([LONG_LAB, COUNTED], [LONG_LAB | SCALED, COUNTED], "`fields` don't apply"),
        ([ROOMS], [LONG_LAB | {"topic": "room/+", "log": "rooms"}], "without `time_field`"),
        ([ROOMS], [ROOMS | {"time_zone": "Europe/Berlin"}], "may be re-dated"),
    ],
)
def test_a_diff_a_reload_and_a_start_warn_alike(site, before, after, warning):
    site.restart(ROOMS)
    site.publish("room/lab", [{"n": 1}])
    assert site.reload(*before) == []
    found = site.diff(*after).warnings[-1]
    assert warning in found
    assert site.reload(*after)[-1] == found
    assert site.reload(*after) == []
    site.reload(*before)
    assert site.restart(*after)[0] == found
    assert found not in site.restart(*after)


def warnings_of(before, after, histories=None, **keys):
    old = Source(values={"topics": before}, environ={}).load()
    new = Source(values={"topics": after, **keys}, environ={}).load()
    return history_warnings(HistoryRules.of(old), new, histories)


@pytest.mark.parametrize(
    ("before", "after", "warning"),
    [
        ([ROOMS], [], "topics.other: room/+ stops getting a history"),
        ([ROOMS], [ROOMS | {"topic": "room/1"}], "topics.other: room/+ stops getting a history"),
        ([ROOMS], [{"topic": "+/lab"}, ROOMS], "room/lab stops getting a history"),
        ([ROOMS, LAB], [LAB, ROOMS], "room/lab stops getting a history"),
        ([ROOMS], [LAB | {"history": "1y"}, ROOMS], "room/lab gets a shorter history"),
        ([ROOMS], [ROOMS | SCALED | {"log": "new"}], "add a copy of the entry with `log: rooms`"),
        ([COUNTED], [LONG_LAB | SCALED, COUNTED], "corrections: [{topic: room/lab, fields: {n: {scale: 0.1}}}]"),
        ([COUNTED], [LONG_LAB | {"fields": {"n": {"scale": 2, "unit": "K"}}}, COUNTED], "the same `fields`"),
        ([PLAIN | SCALED], [LAB | SCALED | BAD_WEEK, PLAIN | SCALED], "the same `fields` and `corrections`"),
    ],
)
def test_topics_that_move_get_a_warning(before, after, warning):
    (found,) = warnings_of(before, after)
    assert warning in found


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([ROOMS], [ROOMS | SCALED | {"history": "20y"}]),
        ([ROOMS | SCALED], [LONG_LAB | SCALED, ROOMS | SCALED]),
        ([LAB, ROOMS], [LAB | {"log": "new"}, ROOMS, {"topic": "room/#"}]),
        ([{"topic": "+/lab"}, ROOMS], [LAB, ROOMS]),
        ([PLAIN], [ROOMS]),
        ([ROOMS], [LONG_LAB | SCALED, ROOMS]),
        ([COUNTED], [LONG_LAB | {"fields": {"n": {}, "m": {"scale": 2}}}, COUNTED]),
        ([COUNTED], [COUNTED | {"log": "new", "fields": {"n": {}, "m": {"unit": "K"}}}]),
        ([COUNTED | BAD_WEEK], [COUNTED | {"log": "new"}]),
        ([COUNTED | BAD_WEEK], [COUNTED | BAD_WEEK | {"log": "new"}]),
        ([COUNTED], [COUNTED | {"log": "new", "corrections": [{"from": "2200-01-01"} | SCALED]}]),
    ],
)
def test_harmless_edits_get_no_warning(before, after):
    assert warnings_of(before, after) == []


def test_rejected_topics_get_a_warning():
    assert "because no entry matches them" in warnings_of([ROOMS], [LONG_LAB], unmatched="reject")[0]


def test_an_empty_log_leaves_no_readings_behind():
    assert not warnings_of([PLAIN], [LONG_LAB, PLAIN], StoredHistories(set()))


@pytest.mark.slow
@pytest.mark.parametrize("how", ["reload", "restart"])
@pytest.mark.parametrize("between", [[PLAIN], [LAB, PLAIN]], ids=["one edit", "two edits"])
def test_a_first_history_warns_of_the_readings_that_stay_in_another_log(site, how, between):
    site.restart(PLAIN)
    site.publish("room/lab", [{"n": 1}])
    site.reload(*between)
    (warning,) = getattr(site, how)(LONG_LAB, PLAIN)
    assert "only new readings of room/lab; any that log rooms has stay there" in warning
    assert getattr(site, how)(LONG_LAB, PLAIN) == []


@pytest.mark.slow
def test_the_advice_for_readings_in_other_keeps_its_limits(site):
    site.restart()
    site.publish("room/lab", [{"n": 1}])
    before = site.storage.logs["other"].settings
    (warning,) = site.reload(LONG_LAB)
    assert site.reload(LONG_LAB, yaml.safe_load(warning.partition("conf.d: ")[2])) == []
    after = site.storage.logs["other"].settings
    assert (after.retention_ms, after.retention_bytes) == (before.retention_ms, before.retention_bytes)
    site.pass_days(100)
    assert [point["value"] for point in site.get("history?topic=room/lab&field=n&from=earliest")] == [1]


@pytest.mark.slow
def test_a_probe_with_its_own_entry_is_told_of_the_corrections_that_its_first_readings_lose(site):
    other = {"topic": "#", "log": "other", "history": "10y"}
    site.restart(other)
    site.publish("room/lab", [{"n": 1}])
    site.reload(COUNTED | BAD_WEEK, other)
    lab = COUNTED | LONG_LAB
    (warning,) = site.diff(lab, COUNTED | BAD_WEEK, other).warnings
    assert "room/lab has in log other, without the `fields` and `corrections` of rooms" in warning
    assert not site.diff(lab | BAD_WEEK, COUNTED | BAD_WEEK, other).warnings
    assert not site.diff(lab | {"topic": "room/hall"}, COUNTED | BAD_WEEK, {"topic": "orders/#"}, other).warnings
    assert not site.diff(COUNTED | BAD_WEEK, {"topic": "new/#", "history": "1y"}, other).warnings


@pytest.mark.slow
@pytest.mark.parametrize("how", ["reload", "restart"])
def test_an_entry_that_is_lost_to_a_general_one_is_asked_for_once(site, how):
    site.restart(LAB, PLAIN)
    site.publish("room/lab", [{"n": 1}])
    (warning,) = getattr(site, how)(PLAIN)
    assert "lab; is the list of topics complete?" in warning
    assert site.restart(PLAIN) == []


@pytest.mark.slow
def test_a_lost_entry_that_became_per_topic_is_asked_for(site):
    site.restart(PLAIN)
    site.restart(PLAIN | {"per_topic": True})
    site.publish("room/lab", [{"n": 1}])
    assert "rooms; is the list of topics complete?" in site.reload()[0]


def test_a_diff_counts_a_single_path_as_one_entry():
    entries = (ROOMS | {"fields": {"temp": {"path": path}}} for path in ("temperature", ["temperature", "t"]))
    old, new = (Source(values={"topics": [entry]}, environ={}).load() for entry in entries)
    assert list(map(str, make_plan(old, new).changes)) == ["topics.rooms.fields.temp.path: 1 -> 2 entries"]


METERS = COUNTED | {"topic": "meter/+", "log": "meters"}
HOW = pytest.mark.parametrize("how", ["reload", "restart"])


def edit(site, how, *entries, **keys):
    """Apply an edit and return its warnings, which a diff must foresee, and the next start must not repeat."""
    foreseen = list(site.diff(*entries, **keys).warnings)
    assert getattr(site, how)(*entries, **keys) == foreseen
    assert site.restart(*entries, **keys) == []
    return foreseen


@pytest.mark.slow
@HOW
def test_splitting_and_renaming_logs_gets_no_warning(site, how):
    site.restart({"topic": "typo/+", "history": "1y"})
    site.publish("door", [{"n": 1}])
    assert edit(site, how, COUNTED, METERS) == []
    assert "typo" not in [log["log"] for log in site.get("topics")]
    for topic in "room/lab", "room/hall", "meter/1":
        site.publish(topic, [{"n": 1}])
    site.pass_days(1)
    lab = LONG_LAB | {"fields": {"n": {}, "m": {"scale": 2}}}
    unused = LONG_LAB | SCALED | {"topic": "room/attic", "log": "attic"}
    energy = METERS | {"log": "energy"}
    assert edit(site, how, lab, unused, COUNTED, energy) == []
    assert edit(site, how, lab, COUNTED | {"topic": "room/hall", "log": "hall"}, energy) == []
    assert {"rooms", "meters"} == {log["log"] for log in site.get("topics") if not log["topics"]}


@pytest.mark.slow
@HOW
@pytest.mark.parametrize("unmatched", ["store", "reject"])
def test_a_stored_topic_that_loses_its_entry_gets_a_warning(site, how, unmatched):
    site.restart(ROOMS, unmatched=unmatched)
    site.publish("room/hall", [{"n": 1}])
    missing, ended = getattr(site, how)(LONG_LAB, unmatched=unmatched)
    assert missing == "no topic entry for logs that hold messages: rooms; is the list of topics complete?"
    assert "getting a history" in ended
    assert site.reload(LONG_LAB, unmatched=unmatched) == []
    assert site.restart(LONG_LAB, unmatched=unmatched) == [missing]
    assert site.restart(LONG_LAB, ROOMS | {"log": "new"}, unmatched=unmatched) == []


@pytest.mark.slow
@HOW
@pytest.mark.parametrize("general", [[], [{"topic": "room/#", "log": "all"}]], ids=["other", "general"])
def test_a_late_entry_that_gets_a_new_log_and_new_fields_is_told_that_its_first_readings_change(site, how, general):
    late = {"topic": "room/+", "log": "rooms"} | SCALED
    site.restart(*general)
    site.publish("room/lab", [{"n": 100}])
    site.reload(late, *general)

    def moved(**keys):
        return late | {"log": "new", "fields": {"n": {"scale": 0.1} | keys}}

    log = "all" if general else "other"
    changed = [moved(scale=2), moved(add=1), moved(path="m"), moved(unit="K"), moved() | {"fields": ["m"]}]
    for entry in changed:
        (warning,) = site.diff(entry, *general).warnings
        assert f"room/+ has in log {log}, without the `fields` and `corrections` of rooms" in warning
    kept = moved(scale=2) | {"corrections": [{"until": "2200-01-01"} | SCALED]}
    for entry in moved(), kept, moved() | {"fields": {"n": {"scale": 0.1}, "m": {}}}:
        assert not site.diff(entry, *general).warnings
    assert not site.diff(moved(scale=2) | {"topic": "room/hall"}, late, *general).warnings
    assert len(edit(site, how, moved(scale=2), *general)) == 1
    assert [point["value"] for point in site.get("history?topic=room/lab&field=n")] == [200]


@pytest.mark.slow
def test_a_rename_does_not_repeat_the_warning_of_the_first_history(site):
    site.restart()
    site.publish("room/lab", [{"n": 1}])
    assert "any that log other has stay there" in site.reload(ROOMS)[0]
    assert site.reload(ROOMS | {"log": "new"}) == []


@pytest.mark.slow
def test_the_advice_for_unapplied_fields_works(site):
    def values():
        return sorted(point["value"] for point in site.get("history?topic=room/%2B&field=n&points=all"))

    site.restart(COUNTED)
    site.publish("room/lab", [{"n": 10}])
    site.publish("room/hall", [{"n": 20}])
    lab = COUNTED | LAB | SCALED
    (warning,) = site.diff(lab, COUNTED).warnings
    corrected = COUNTED | yaml.safe_load(warning.partition("give that log's entry ")[2])
    assert site.reload(lab, corrected) == []
    assert values() == [1, 20]

    site.publish("room/lab", [{"n": 30}])
    renamed = lab | {"log": "new", "fields": {"n": {"scale": 0.1, "add": 1}}}
    advice = [text.partition("if they should, ")[2] for text in site.diff(renamed, corrected).warnings]
    assert advice == [
        "give that log's entry corrections: [{topic: room/lab, fields: {n: {add: 1}}}]",
        "add a copy of the entry with `log: lab` and an unused `topic`",
    ]
    corrected["corrections"][0]["fields"]["n"]["add"] = 1
    assert site.reload(renamed, renamed | {"log": "lab", "topic": "unused"}, corrected) == []
    assert values() == [2, 4, 20]


@pytest.mark.slow
def test_an_empty_log_has_no_messages_after_a_restore(site, tmp_path):
    site.restart(ROOMS, METERS)
    site.publish("meter/1", [{"n": 1}])
    site.command("backup", "create", tmp_path / "backup")
    site.stop()
    site.files.data.rename(tmp_path / "old")
    site.command("backup", "restore", tmp_path / "backup")
    missing, _ = site.restart()
    assert "logs that hold messages: meters;" in missing
    assert logs_with_messages(site.storage) & {"rooms", "_history-rooms", "meters"} == {"meters"}
    assert {log["log"] for log in site.get("topics")} & {"rooms", "meters"} == {"meters"}


@pytest.mark.slow
def test_a_diff_shows_only_the_corrections_that_change(site):
    def changes(corrections):
        plan = site.diff(COUNTED | {"corrections": corrections})
        assert (plan.warnings, plan.waiting) == ((), [])
        return [str(change).removeprefix("topics.rooms.corrections") for change in plan.changes]

    def item(number, add=-0.4):
        return {"topic": f"room/{number}", "fields": {"n": {"add": add}}}

    many = list(map(item, range(150)))
    site.restart(COUNTED)
    site.publish("room/70", [{"n": 1}])
    assert changes([item(7)]) == ["[0]: nothing -> {topic: room/7, fields: {n: {add: -0.4}}}"]
    site.reload(COUNTED | {"corrections": many})
    assert changes(many) == []
    assert changes(many[:70] + many[71:]) == ["[70]: {topic: room/70, fields: {n: {add: -0.4}}} -> nothing"]
    assert changes(BAD_WEEK["corrections"] + many) == [
        "[0]: nothing -> {from: '2020-02-01', until: '2020-02-08', fields: {n: {valid: false}}}"
    ]
    many[70] = item(70, add=2)
    assert changes(many) == [
        "[70]: {topic: room/70, fields: {n: {add: -0.4}}} -> {topic: room/70, fields: {n: {add: 2}}}"
    ]
    site.reload(COUNTED | {"corrections": many})
    assert [point["value"] for point in site.get("history?topic=room/70&field=n")] == [3]


@pytest.mark.parametrize(
    ("period", "edit", "warns"),
    [
        ({}, {"add": 2}, True),
        ({"from": "2020-02-01"}, {"add": 2}, True),
        ({"until": "2020-02-01"}, {"add": 2}, False),
        ({}, {"scale": 2}, False),
    ],
)
def test_an_edit_that_a_correction_without_an_end_hides_gets_a_warning(period, edit, warns):
    calibrated = COUNTED | {"corrections": [{"topic": "room/lab", **period, "fields": {"n": {"add": -0.4}}}]}
    found = warnings_of([calibrated], [calibrated | {"fields": {"n": edit}}])
    assert ["the new `add` of n doesn't apply to room/lab" in one for one in found] == [True] * warns
