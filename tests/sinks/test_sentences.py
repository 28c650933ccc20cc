"""Sentences and summaries, and when they are sent."""

import json
import random
import time

import pytest

from highway.alarms.alarm import parse_alarm
from highway.sinks.notify.pace import NotificationPace
from highway.sinks.notify.sentences import lasting_sentence, line_of, sentence_of
from highway.sinks.notify.summaries import MAX_LISTED, MAX_OPEN_LINES, NotificationSummary

TOPIC = b"$highway/alarms/cold/box"
TIMES = {"time_ms": 1797570180000, "last_ms": 1797570000000}
TEMP = {**TIMES, "field": "temp", "unit": "°C", "limit": -15.0}
AT = "(2026-12-18 06:03:00 CET)."


@pytest.fixture(autouse=True)
def _in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1")
        time.tzset()
        yield
    time.tzset()


def alarm(topic=TOPIC, **fields):
    return parse_alarm(topic, json.dumps(fields).encode())


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({**TIMES, "state": "silent"}, "cold/box is silent: its last message was at 2026-12-18 06:00:00 CET."),
        ({**TIMES, "state": "ok"}, f"cold/box sends again {AT}"),
        ({**TIMES, "state": "unwatched"}, f"cold/box was silent, and is no longer watched {AT}"),
        ({**TEMP, "state": "above", "value": 0.1 + 0.2}, f"cold/box: temp is 0.3 °C, above the limit of -15 °C {AT}"),
        ({**TEMP, "state": "below", "value": -16}, f"cold/box: temp is -16 °C, below the limit of -15 °C {AT}"),
        ({**TEMP, "state": "ok", "value": -20.0}, f"cold/box: temp is back to normal at -20 °C {AT}"),
        ({**TEMP, "state": "ok", "value": 12345678901.0}, f"cold/box: temp is back to normal at 12345678901 °C {AT}"),
        (
            {**TEMP, "state": "missing", "value": None, "limit": None, "since_ms": TIMES["last_ms"]},
            "cold/box: temp is missing, with no valid value since 2026-12-18 06:00:00 CET.",
        ),
        ({**TEMP, "state": "ok", "value": None}, f"cold/box: temp had an alarm, and is no longer watched {AT}"),
        (
            {**TIMES, "state": "equals", "field": "leak", "value": True, "limit": True},
            f"cold/box: leak is true, which raises an alarm {AT}",
        ),
    ],
)
def test_an_alarm_is_one_sentence_also_from_a_gateway(fields, text):
    assert sentence_of(alarm(**fields)) == text
    assert sentence_of(alarm(b"site7/" + TOPIC, **fields)) == f"site7/{text}"


@pytest.mark.parametrize(
    ("payload", "text"),
    [
        (b"door open\n\ncold/box sends again\x1b", "door open cold/box sends again\\x1b"),
        (b"", "(empty)"),
        (b"\xff\x00", "(2 bytes that are not text)"),
        ("€".encode() * 5000, "€" * 1000 + "…"),
        (b"[" * 100_000, "[" * 1000 + "…"),
        *((text.encode(), text) for text in ("7", "[]", '{"state": []}', '{"state": "ok", "time_ms": 1e300}')),
    ],
    ids=range(9),
)
def test_anything_else_is_its_topic_and_payload_in_one_line(payload, text):
    assert parse_alarm(b"a/" + TOPIC, payload) is None
    assert line_of(b"a/" + TOPIC, payload) == f"a/{TOPIC.decode()}: {text}"


@pytest.mark.parametrize(
    "odd", [{"field": 7}, {"value": [1]}, {"unit": {}}, {"since_ms": 10**18}, {"state": "silent"}, {"field": "\ud800"}]
)
def test_a_message_with_an_odd_member_is_no_alarm(odd):
    assert alarm(**{**TEMP, "state": "above", "value": 1, **odd}) is None


WARM = alarm(**TEMP, state="above", value=-8)
COLD_AGAIN = alarm(**TEMP, state="ok", value=-20)


def test_a_summary_counts_all_and_lists_a_rare_kind_in_each_form_with_two_lines():
    summary = NotificationSummary()
    for number in range(500):
        summary.add_begun(alarm(TOPIC + b"%d" % number, **TIMES, state="silent"))
    summary.add_begun(WARM)
    summary.add_ended(COLD_AGAIN)
    texts = [text.splitlines() for text in summary.texts()[:-2]]
    assert {lines[0] for lines in texts} == {"501 alarms: 500 silent, 1 above a limit; 1 ended"}
    assert {lines[3] for lines in texts} == {sentence_of(WARM)}
    assert "back to normal" not in "".join(texts[0])
    assert texts[0][-1] == f"Not listed: {502 - MAX_OPEN_LINES} more, {501 - MAX_OPEN_LINES} of them open."


def test_what_is_open_comes_first_and_goes_last():
    summary, urgent = NotificationSummary(), WARM._replace(topic_name=TOPIC + b"2", urgent=True)
    summary.add_messages(1, ["bell: ring"])
    for _ in range(25):
        summary.add_ended(COLD_AGAIN, WARM)
    summary.add_begun(WARM)
    summary.add_lasting(urgent)
    summary.others_open = 2
    texts = summary.texts()
    assert texts[0].splitlines() == [
        "1 alarm: 1 above a limit; 3 other alarms still open; 25 ended; 1 message",
        "",
        "cold/box2: temp has been above the limit of -15 °C since 2026-12-18 06:03:00 CET.",
        sentence_of(WARM),
        *[f"{sentence_of(COLD_AGAIN)} Before that, {sentence_of(WARM)}"] * MAX_LISTED,
        "bell: ring",
        "Not listed: 5 more.",
    ]
    assert all(sentence_of(WARM) + "\n" in text for text in texts[:-2])
    assert texts[-1] == f"{lasting_sentence(urgent)} (+27)"


@pytest.mark.parametrize(
    ("others_open", "begun", "ended"),
    [
        (0, "{}", "{}"),
        (1, "{}\n\n1 other alarm still open.", "1 alarm still open; 1 ended\n\n{}"),
        (1001, "{}\n\nOver 1,000 other alarms still open.", "Over 1,000 alarms still open; 1 ended\n\n{}"),
    ],
)
def test_a_single_change_is_its_sentence_and_says_what_else_is_open(others_open, begun, ended):
    for add, change, form in (
        (NotificationSummary.add_begun, WARM, begun),
        (NotificationSummary.add_ended, COLD_AGAIN, ended),
    ):
        summary = NotificationSummary()
        summary.others_open = others_open
        add(summary, change)
        assert summary.texts()[0] == form.format(sentence_of(change))


def notifications(arrivals):
    """Return when the default pauses let a URL be notified of messages that come at these seconds."""
    pace, sent, unsent, coming = NotificationPace(10_000, 300_000), [], [], sorted(arrivals, reverse=True)
    now = 0
    while coming or unsent:
        while coming and coming[-1] <= now:
            coming.pop()
            unsent.append(now)
        if unsent and now >= pace.due_at(unsent[0], unsent[-1]):
            pace.note_sent(unsent[0], now)
            sent.append(now)
            unsent = []
        now += 1
    return sent


@pytest.mark.parametrize(("seconds", "most"), [(5, 1), (15, 2), (60, 4), (3600, 20)])
def test_500_alarms_make_few_notifications_and_a_later_one_is_prompt_again(seconds, most):
    chance = random.Random(seconds)
    later = seconds + 1000
    *summaries, single = notifications([*(chance.uniform(0, seconds) for _ in range(500)), later])
    assert len(summaries) <= most
    assert summaries[0] <= 11 + seconds / 100
    assert single == later + 2
