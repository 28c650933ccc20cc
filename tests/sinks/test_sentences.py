"""Sentences and summaries, and when they are sent."""

import json
import random
import time

import pytest

from highway.sinks.notify import Pace
from highway.sinks.sentences import MAX_LISTED, Summary, sentence_of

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
    return sentence_of(topic, json.dumps(fields).encode())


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
        ({**TEMP, "state": "ok", "value": None}, f"cold/box: temp had an alarm, and is no longer watched {AT}"),
        (
            {**TIMES, "state": "equals", "field": "leak", "value": True, "limit": True},
            f"cold/box: leak is true, which raises an alarm {AT}",
        ),
    ],
)
def test_an_alarm_is_one_sentence_also_from_a_gateway(fields, text):
    assert alarm(**fields).text == text
    assert alarm(b"site7/" + TOPIC, **fields).text == f"site7/{text}"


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
    assert sentence_of(b"a/" + TOPIC, payload).text == f"a/{TOPIC.decode()}: {text}"


def test_a_summary_counts_all_and_lists_a_rare_kind_in_each_of_its_forms():
    summary, warm = Summary(), alarm(**TEMP, state="above", value=-8)
    summary.add(warm)
    assert summary.texts() == [warm.text]
    for number in range(500):
        summary.add(alarm(TOPIC + b"%d" % number, **TIMES, state="silent"))
    texts = [text.splitlines() for text in summary.texts()]
    assert all(lines[:3] == ["501 alarms: 1 above a limit, 500 silent", "", warm.text] for lines in texts)
    assert all(lines[-2].startswith("cold/box499 is silent") for lines in texts)
    assert (texts[0][-1], texts[-1][-1]) == (f"Not listed: {500 - MAX_LISTED} more.", "Not listed: 499 more.")


def notifications(arrivals):
    """Return when the default pauses let a URL be notified of messages that come at these seconds."""
    pace, sent, unsent, coming = Pace(10_000, 300_000), [], [], sorted(arrivals, reverse=True)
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
