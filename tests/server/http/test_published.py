"""The stream of published values, the shares of states and the partial steps, in the API."""

import json
import time

import pytest

from tests.harness.broker_process import BrokerProcess
from tests.harness.publisher import publish_all

DAY = 86_400
START = 20_000 * DAY
RANGE = f"from=@{START * 1000}&until=@{(START + 3 * DAY) * 1000}"
SCALED = {"v": {"scale": 0.1, "valid": [0, 100]}}
TOPICS = [
    {"topic": "scaled", "log": "scaled", "time_field": "ts", "fields": SCALED},
    {"topic": "pack", "log": "pack", "readings": "senml"},
    {"topic": "#", "log": "other", "time_field": "ts"},
]


def timed(values, every=1, first=0):
    return [{"ts": START + first + every * count, "v": value} for count, value in enumerate(values)]


PAYLOADS = {
    "scaled": timed([3, 5000, "E4"]),
    "mixed": [*timed([2**70, None, "nan", " 1.10", True, "\ud800"]), {"ts": 7_000_000_000, "v": 9}],
    "pack": [[{"n": "v", "t": START + count, "v": 5, "u": unit}] for count, unit in enumerate(["W", "kW"])],
    "large": timed(["x" * 100_000] * 5),
    "mode": [*timed(["RUN", "JAM", "RUN"], 600), *timed(["IDLE"], first=900)],  # the last one is backfill
    "daily": timed([1, 1, 1], DAY, 6 * 3600),
    "hourly": timed([1] * 36, 3600, 1800),
}


@pytest.fixture(scope="module")
def broker(tmp_path_factory, http_port):
    with BrokerProcess(tmp_path_factory.mktemp("published"), topics=TOPICS, http={"port": http_port}) as process:
        for topic, payloads in PAYLOADS.items():
            publish_all(process.port, topic, [json.dumps(payload).encode() for payload in payloads])
        yield process


def lines_of(get, topic):
    *lines, last = map(json.loads, get(f"/api/v1/published?topic={topic}&field=v").body.splitlines())
    assert last == {"damaged": 0, "complete": True}
    return lines


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic", "expected"),
    [
        ("scaled", [{"number": "0.3"}, {"text": "E4"}]),
        ("mixed", [{"number": str(2**70)}, {"number": "1.10"}, {"number": "1"}, {"text": "?"}]),
        ("pack", [{"number": "5", "unit": "W"}, {"number": "5", "unit": "kW"}]),
        ("absent", []),
    ],
)
def test_values_keep_their_digits_and_units_but_invalid_and_future_ones_are_left_out(get, topic, expected):
    values = [value for line in lines_of(get, topic) for value in line["values"]]
    assert [{name: member for name, member in value.items() if name != "time"} for value in values] == expected


def test_long_texts_come_in_lines_of_a_limited_size(get):
    counts = [len(line["values"]) for line in lines_of(get, "large")]
    assert (sum(counts), max(counts)) == (5, 2)


def test_shares_count_each_state_until_the_next_reading_by_time(get):
    hour = f"from=@{START * 1000}&until=@{(START + 3600) * 1000}"
    (series,) = get(f"/api/v1/series?topic=mode&field=v&{hour}&step=1h&aggregate=hours&shares=true").json()["series"]
    assert {share["text"]: share["ms"] / 60_000 for share in series["shares"]} == {"RUN": 50, "JAM": 5, "IDLE": 5}


@pytest.mark.parametrize(
    ("query", "partial_days", "is_total_partial"),
    [
        (f"topic=daily&aggregate=sum&{RANGE}", [], False),  # one reading is all that a day has
        (f"topic=daily&aggregate=consumption&{RANGE}", [0, 2], True),
        (f"topic=hourly&aggregate=sum&{RANGE}", [1], True),
        (f"topic=hourly&aggregate=max&{RANGE}", [], False),
        ("topic=hourly&aggregate=sum&from=earliest", [1], False),
        ("topic=hourly&aggregate=count&from=-30", [0], False),
    ],
)
def test_a_step_is_partial_only_if_something_of_it_is_missing(get, query, partial_days, is_total_partial):
    (series,) = get(f"/api/v1/series?field=v&step=1d&{query}").json()["series"]
    with_points = [point["time"] for point in series["points"] if point["time"] in series["partial_steps"]]
    assert [(start_ms // 1000 - START) // DAY for start_ms in with_points] == partial_days
    assert ("covered" in series) == is_total_partial


@pytest.mark.parametrize(("silent_days", "is_total_partial"), [(1, False), (5, True)])
def test_the_consumption_of_a_day_is_partial_until_the_next_daily_reading(broker, get, silent_days, is_total_partial):
    last_day = int(time.time()) // DAY - silent_days
    readings = [{"ts": day * DAY + 18 * 3600, "v": day} for day in range(last_day - 20, last_day + 1)]
    publish_all(broker.port, f"water/{silent_days}", [json.dumps(reading).encode() for reading in readings])
    query = f"topic=water/{silent_days}&field=v&step=1d&aggregate=consumption&from=@{(last_day - 9) * DAY * 1000}"
    (series,) = get(f"/api/v1/series?{query}").json()["series"]
    assert [point["value"] for point in series["points"] if point["time"] in series["partial_steps"]] == [0.75]
    assert ("covered" in series) == is_total_partial


@pytest.mark.parametrize(
    ("path", "advice"),
    [
        ("published?topic=a", "field is missing"),
        ("published?topic=a&field=v&step=weekly", "week or month"),
        ("series?topic=a&shares=true", "shares needs aggregate=hours"),
    ],
)
def test_a_wrong_request_gets_advice(get, path, advice):
    answer = get(f"/api/v1/{path}")
    assert answer.status == 400
    assert advice in answer.json()["detail"]
