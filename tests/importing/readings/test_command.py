"""`highway import readings` with a running broker."""

import base64
import csv
import hashlib
import itertools
import json
import random
import re
import shlex
import sys
from contextlib import ExitStack
from subprocess import DEVNULL, PIPE, Popen

import pytest
import yaml

from highway.cli.clients.admin_socket import ask
from highway.cli.console.exits import CommandError, Exit
from highway.cli.steps import import_readings
from highway.importing.readings.options import Options
from highway.readings.imports import Replacement
from highway.readings.selection import Period
from tests.harness.access import SiteBroker
from tests.harness.broker_process import ROOT, wait_until
from tests.harness.commands import highway
from tests.harness.depth import seeds
from tests.harness.publisher import publish_all
from tests.history.api import FIRST_S, get

GUIDE = (ROOT / "docs/importing.md").read_text()
ROOMS = {
    "topic": "room/+",
    "log": "rooms",
    "durability": "SAFE",
    "history": "10y",
    "time_field": "ts",
    "only_changes": True,
    "fields": {"temp": {"path": "air.t", "scale": 0.1, "alarm": {"above": 30}}},
}
SMALL = {"topic": "small/+", "history": "10y", "history_bytes": "1MiB"}
PROBES = {
    "topic": "probe/+",
    "history": "10y",
    "fields": {"temp": {"path": "t", "scale": 0.1}, "hum": {}},
    "corrections": [
        {"topic": "probe/calibrated", "fields": {"temp": {"path": "old", "add": -0.5}}},
        {"topic": "probe/bad", "until": "2025-01-01 02:00", "fields": {"temp": {"valid": False}}},
        {"topic": "probe/scaled", "until": "2025-01-01 02:00", "fields": {"temp": {"scale": 1}}},
        {"topic": "probe/moved", "until": "2025-01-01 02:00", "fields": {"temp": {"path": "old"}}},
    ],
}
ENTRIES = [ROOMS, SMALL, PROBES, *yaml.safe_load(re.search(r"(?s)```yaml\n(.*?)```", GUIDE)[1])]
_NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with SiteBroker(tmp_path_factory.mktemp("imports"), topics=ENTRIES) as broker:
        yield broker


class Room:
    """A sensor of its own for each test. Its readings are (hours after the start of 2025, temp)."""

    def __init__(self, broker, folder):
        self.broker = broker
        self.topic = f"room/{next(_NUMBERS)}"
        self.file = folder / "old.csv"

    def write(self, *readings):
        self.file.write_text("time,temp\n" + "".join(f"2025-01-01 {hour}:00,{temp}\n" for hour, temp in readings))

    def run(self, *flags):
        topic = () if "--topic" in flags else ("--topic", self.topic)
        return self.broker.run("import", "readings", self.file, *topic, *flags)

    def apply(self, *flags):
        ran = self.run("--apply", "--json", *flags)
        assert ran.code == 0, ran.err
        return json.loads(ran.out)

    def publish(self, hour, temp):
        payload = json.dumps({"ts": FIRST_S + 3600 * hour, "air": {"t": 10 * temp}, "rssi": -70})
        publish_all(self.broker.port, self.topic, [payload.encode()])

    def readings(self):
        """Return what both a chart and a query find."""
        points = get(self.broker, "history", topic=self.topic, points="all")
        charted = sorted((point["time"], point["value"]) for point in points)
        ran = self.broker.run("query", "select epoch_ms(time), temp from readings", "--topic", self.topic, "--json")
        assert sorted(tuple(json.loads(line).values()) for line in ran.out.splitlines()) == charted, ran.err
        return [((time_ms // 1000 - FIRST_S) / 3600, temp) for time_ms, temp in charted]


@pytest.fixture
def room(broker, tmp_path):
    return Room(broker, tmp_path)


@pytest.mark.slow
def test_each_topic_of_a_file_is_imported_with_its_own_corrections(broker, room):
    topics = "probe/plain", "probe/calibrated", "probe/bad"
    rows = [f"2025-01-01 {hour}:00,{topic},2{hour}\n" for topic in topics for hour in (1, 2)]
    room.file.write_text("time,topic,temp\n" + "".join(rows))
    ran = broker.run("import", "readings", room.file, "--apply", "--json")
    assert [row["values"]["temp"] for row in json.loads(ran.out)["first_rows"]] == [21, 22, 21, 22, None]
    found = [[point["value"] for point in get(broker, "history", topic=topic, points="all")] for topic in topics]
    assert found == [[21, 22], [21, 22], [22]]
    removal = json.loads(broker.run("import", "readings", room.file, "--remove", "--json").out)
    assert list(removal["fields"]) == ["temp"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic", "refused_flags", "text", "flags"),
    [
        ("probe/scaled", [], "time,temp\n{},21\n{},220\n", ["--raw"]),
        ("probe/moved", ["--raw"], "time,old,t\n{},210,\n{},,220\n", ["--raw"]),
        ("probe/scaled", [], 'time,whole_reading\n{},"{{""t"":21}}"\n{},"{{""t"":220}}"\n', []),
    ],
)
def test_a_field_with_a_dated_correction_is_imported_only_as_it_was_sent(room, topic, refused_flags, text, flags):
    room.topic = topic
    room.write((1, 21), (2, 22))
    refused = room.run("--apply", *refused_flags)
    assert refused.code == Exit.USAGE
    assert re.search("'temp' .*correction.*--raw.*whole_reading.*nothing was stored", refused.err)
    assert room.run("--field", "hum=temp").code == 0
    room.file.write_text(text.format("2025-01-01 1:00", "2025-01-01 2:00"))
    assert [row["values"]["temp"] for row in room.apply(*flags)["first_rows"]] == [21, 22]
    assert [point["value"] for point in get(room.broker, "history", topic=topic, points="all")] == [21, 22]


@pytest.mark.slow
def test_a_topic_with_only_imported_readings_is_known(broker, room):
    room.write((1, 20))
    room.apply()
    for command in ("alarms", "list"), ("query", "from readings", "--from", "1h", "--topic"):
        assert "highway:" not in broker.run(*command, room.topic).err
        assert "matches no known topic" in broker.run(*command, f"{room.topic}x").err
    assert "are in a history" in broker.run("export", "csv", "rooms", "--topic", room.topic).err


@pytest.mark.slow
def test_the_guides_preview_is_real_and_stores_nothing(broker, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hall.csv").write_text(re.search(r"(?s)```text\n(.*?)```", GUIDE)[1])
    command, output = re.search(r"(?s)\$ highway (.*?)\n(.*?)```", GUIDE).groups()
    assert broker.run(*shlex.split(command)).out.decode() == output
    assert get(broker, "history", topic="meter/hall") == []


def test_a_bad_last_row_stores_nothing(room):
    room.write((1, 20), (25, 21))
    ran = room.run("--apply")
    assert (ran.code, "old.csv, line 3: '2025-01-01 25:00'" in ran.err) == (Exit.USAGE, True)
    assert room.readings() == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic", "remedy"), [("door/1", "`history: 10y`"), ("room/+", "wildcard"), ("$log/history", "reserved")]
)
def test_a_topic_that_cannot_have_imports_is_refused_with_its_line(room, topic, remedy):
    room.file.write_text(f"topic,time,temp\n{room.topic},2025-01-01,1\n{topic},2025-01-01,1\n")
    ran = room.broker.run("import", "readings", room.file, "--apply")
    assert (ran.code, "line 3" in ran.err, remedy in ran.err) == (Exit.USAGE, True, True)
    assert room.readings() == []


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("--topic rooms/kitchen", "if you meant a topic of the entry 'room/+'"),
        ("--topic /room/kitchen", "if you meant a topic of the entry 'room/+'"),
        ("--topic room", "if you meant a topic of the entry 'room/+'"),
        ("--topic door/1", "has no history: give it an entry"),
        ("--topic room/+", "name one topic"),
        ("--time-column date,time", "one --time-column for each column"),
        ("--from 13.03.2024", "TIME is an age"),
        ("--where temp", "is not COLUMN=VALUE"),
        ("--where meter=a", "no column 'meter'"),
        ("--where temp=2", "column 'temp' has '20'"),
        ("--where temp=2 --where temp=20", "once for each value"),
        ("--remove --replace", "leave out --replace"),
    ],
)
def test_a_mistyped_flag_gets_advice(room, flags, advice):
    room.write((1, 20))
    ran = room.run(*flags.split())
    assert ran.code == Exit.USAGE
    assert advice in ran.err


def test_imports_are_no_messages_and_no_last_values(room, broker):
    room.write((5, 20), (6, 50), (7, 21))
    with broker.client("listener") as client:
        client.subscribe((room.topic, 0))
        room.apply()
        assert not get(broker, "values", topic=room.topic).get("values")
        room.publish(1, 35)
        assert b"350" in client.message().payload
    wait_until(lambda: get(broker, "alarms", topic=room.topic)["total"] == 1)
    assert broker.run("retention", "trim", "rooms", "--before", "latest", "--apply").code == 0  # a mark follows them
    assert get(broker, "values", topic=room.topic)["values"][0]["value"] == 35
    assert room.readings() == [(1, 35), (5, 20), (6, 50), (7, 21)]


def test_the_preview_points_out_different_rows_with_the_same_time(room):
    room.write((1, 20), (1, 20), (2, 21), (2, 55))
    assert "2 rows share a time but differ in their values, first in line 4" in room.run().out.decode()


def test_the_preview_points_out_text_that_looks_like_a_number_among_numbers(room):
    room.file.write_text("time,flow,id\n2025-01-01,1.5e3,007\n2025-01-02,2e3,007\n2025-01-03,1E5,007\n")
    (note,) = [line for line in room.run().out.decode().splitlines() if "looks like a number" in line]
    assert "flow has text that looks like a number in 2 rows, first '2e3' in line 3" in note


def test_a_file_with_another_field_gets_no_advice_to_replace_the_first(room):
    room.write((1, 20))
    room.apply()
    room.file.write_text("time,humidity\n2025-01-01 1:00,55\n")
    assert not [note for note in room.apply()["notes"] if "--replace" in note]


@pytest.mark.slow
def test_stored_rows_are_skipped_but_identical_rows_all_count(room):
    room.publish(1, 20)
    room.write((1, 20), (2, 21.5), (2, 21.5))
    assert [room.apply()["new"] for _ in range(2)] == [2, 0]
    room.write((2, 21.5), (2, 21.5), (1, 19), (2, 21.5))
    assert "other values are stored for the time of 1 row" in room.apply()["notes"][0]
    assert room.readings() == [(1, 19), (1, 20), *[(2, 21.5)] * 3]


@pytest.mark.slow
def test_rows_that_contradict_another_import_suggest_a_wrong_topic(room):
    room.write((1, 20))
    room.apply()
    room.write((1, 900))
    assert "if the topic is wrong, --remove" in room.apply()["notes"][0]
    room.apply("--remove")
    assert room.readings() == [(1, 20)]


@pytest.mark.slow
def test_replace_corrects_a_wrong_zone_and_leaves_other_readings(room):
    room.publish(4, 9)
    room.write((1, 1), (7, 7))
    room.apply()
    room.write((4, 20), (5, 21), (6, 22))
    room.apply()
    assert b"add --replace" in room.run("--time-zone", "Europe/Berlin").out
    for _ in range(2):
        assert room.apply("--time-zone", "Europe/Berlin", "--replace")["superseded"] == 3
        assert room.readings() == [(1, 1), (3, 20), (4, 9), (4, 21), (5, 22), (7, 7)]


@pytest.mark.slow
def test_replace_with_another_file_or_a_part_takes_only_its_period(room):
    room.write((1, 1), (2, 2), (3, 3))
    room.apply()
    room.apply("--replace", "--raw", "--from", "2025-01-01T03:00:00Z")
    room.write((2, 20))
    assert "keep 1 reading outside the period" in room.apply("--replace")["notes"][0]
    assert room.readings() == [(1, 1), (2, 20), (3, 0.3)]
    room.apply("--replace", "--until", "2025-01-02")
    assert room.readings() == [(1, 1), (2, 20)]


def test_replace_keeps_the_reading_at_the_end_of_its_period(room):
    room.write((1, 1), (2, 2))
    room.apply()
    room.write((1, 10))
    room.apply("--replace", "--until", "2025-01-01T02:00:00Z")
    assert room.readings() == [(1, 10), (2, 2)]


@pytest.mark.slow
def test_replace_keeps_the_imports_of_other_sensors(room, broker, tmp_path):
    other = Room(broker, tmp_path)
    for one in other, room:
        one.write((1, 1))
        one.apply()
    room.write((1, 10))
    room.apply("--replace")
    ran = broker.run("query", "select topic, temp from readings", "--topic", "room/+", "--json")
    assert {"topic": other.topic, "temp": 1} in map(json.loads, ran.out.splitlines())


@pytest.mark.slow
def test_imports_are_found_in_the_former_entry_of_a_topic(room, broker, request):
    room.write((1, 1))
    room.apply()
    broker.reload(topics=[ROOMS | {"topic": room.topic, "log": "moved"}, *ENTRIES])
    request.addfinalizer(lambda: broker.reload(topics=ENTRIES))
    assert room.apply()["new"] == 0
    room.write((1, 2))
    room.apply("--replace")
    assert room.readings() == [(1, 2)]


@pytest.mark.slow
def test_remove_needs_only_the_flags_that_select_rows(room, broker, tmp_path):
    other = Room(broker, tmp_path)
    room.file.write_text("time,meter,T\n01/01/2025 1:00,a,1\n01/01/2025 2:00,b,2\n")
    flags = "--time-format", "%d/%m/%Y %H:%M", "--field", "temp=T"
    for sensor, meter in (room, "a"), (room, "b"), (other, "b"):
        sensor.apply("--where", f"meter={meter}", *flags)
    ran = room.run("--remove", "--apply")
    assert (ran.code, "the same --from, --until and --where" in ran.err) == (Exit.NOT_FOUND, True)
    assert b"import them again" in room.run("--remove", "--where", "meter=b").out
    assert room.apply("--remove", "--where", "Meter = b")["removed"] == 1
    assert (room.readings(), other.readings()) == ([(1, 1)], [(2, 2)])


@pytest.mark.slow
def test_remove_takes_the_topics_from_the_file_and_an_age_from_the_preview(room, broker):
    room.file.write_text(f"topic,time,temp\n{room.topic},2025-01-01,1\n")
    selection = shlex.split(room.apply("--until", "1d")["selection"])
    assert broker.run("import", "readings", room.file, "--remove", "--apply", *selection).code == 0
    assert room.readings() == []


def test_the_preview_shows_the_selection_and_the_spellings_that_it_leaves_out(room):
    room.file.write_text("time,meter,temp\n2025-01-01,hall,1\n2025-01-02,Hall,2\n")
    flags = f"--where meter=hall --until @{10**17}"
    preview = room.apply(*flags.split())
    assert preview["selection"] == flags
    assert preview["notes"] == ["left out by --where: 1 row; column 'meter' has 'hall', 'Hall'"]


def test_the_id_of_a_file_without_where_never_changes(room):
    room.write((1, 20))
    file_id = import_readings._file_id(room.file, Options(period=Period(1, 2)))
    assert file_id == hashlib.sha256(room.file.read_bytes() + b"1 2").digest()[:8]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3))
def test_imports_replacements_and_removals_follow_a_model(room, seed):
    rng = random.Random(seed)
    files = [sorted(rng.sample(range(8), 4)) for _ in range(3)]
    room.publish(3, 3)
    source_by_hour = {}
    for _ in range(15):
        hours, flags = rng.choice(files), rng.choice([[], ["--replace"], ["--remove"]])
        room.write(*((hour, hour) for hour in hours))
        finds_nothing = flags == ["--remove"] and hours not in source_by_hour.values()
        assert room.run("--apply", *flags).code == (Exit.NOT_FOUND if finds_nothing else 0)
        if flags == ["--remove"]:
            source_by_hour = {hour: file for hour, file in source_by_hour.items() if file != hours}
        else:
            replaced = range(hours[0], hours[-1] + 1) if flags else ()
            kept = {hour: file for hour, file in source_by_hour.items() if hour not in replaced}
            source_by_hour = {hour: hours for hour in hours if hour != 3} | kept
        assert room.readings() == [(hour, hour) for hour in sorted([3, *source_by_hour])]


def test_the_preview_lists_a_few_values_of_each_text_column(room):
    rows = [f"2025-01-01 {hour}:00;{'ab'[hour // 8]};n{hour};1.234;{hour}" for hour in range(9)]
    room.file.write_text("\n".join(["time;meter;remark;ambiguous;temp", *rows]))
    assert [note for note in room.apply("--field", "temp")["notes"] if note.startswith("column '")] == [
        "column 'meter' has 'a', 'b'",
        "column 'remark' has 'n0', 'n1', 'n2', 'n3', 'n4' and others",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("skew_ms", [-4, 4])
def test_the_advice_after_a_parallel_run_leaves_each_reading_once(room, skew_ms):
    for hour in 3, 4, 5:
        room.publish(hour, hour)
    rows = [f"{(FIRST_S + 3600 * hour) * 1000 + skew_ms},{hour}" for hour in range(1, 6)]
    room.file.write_text("\n".join(["time,temp", *rows]))
    advice = re.search(r"--until \S+", room.run("--apply").out.decode())[0]
    room.apply("--remove")
    assert "published" not in str(room.apply(*advice.split())["notes"])
    assert [temp for _, temp in room.readings()] == [1, 2, 3, 4, 5]


def test_filling_a_gap_or_adding_a_field_gets_no_warning_of_published_readings(room):
    for hour in 1, 3:
        room.publish(hour, hour)
    room.write((0, 0), (1, 1), (2, 2), (3, 3))
    assert room.apply()["notes"] == []
    room.file.write_text(room.file.read_text().replace("temp", "humidity"))
    assert "published" not in str(room.apply()["notes"])


@pytest.mark.slow
def test_replace_is_not_advised_where_it_would_delete_another_field(room):
    room.file.write_text("time,temp,hum\n2025-01-01 5:00,20,55\n")
    room.apply("--field", "temp")
    assert "imported before" not in str(room.apply("--field", "hum")["notes"])
    shifted = room.run("--field", "hum", "--time-zone", "+01:00").out
    assert (b"imported before" in shifted, b"--replace" in shifted) == (True, False)
    room.file.write_text("time,hum\n2025-01-01 5:00,56\n")
    assert b"--replace" not in room.run().out
    assert b"also deletes imported readings of temp" in room.run("--replace").out


@pytest.mark.slow
@pytest.mark.parametrize("is_same_file", [False, True])
def test_imports_that_run_at_once_store_their_common_rows_once(room, monkeypatch, is_same_file):
    room.write((1, 20), (2, 21))
    other = room.file if is_same_file else room.file.with_name("other.csv")
    if not is_same_file:
        other.write_text("time,temp\n2025-01-01 2:00,21\n2025-01-01 3:00,22\n")
    words = "import", "readings", other, "--topic", room.topic, "--apply", "--data-dir", room.broker.data
    send = import_readings._send

    with ExitStack() as stack:
        others = []

        def start_another_and_send(*given):
            command = [sys.executable, "-m", "highway", *words]
            others.append(stack.enter_context(Popen(command, stdout=DEVNULL, stderr=PIPE, text=True)))
            others[0].stderr.readline()  # returns when the other command says that it waits, or has ended
            send(*given)

        monkeypatch.setattr(import_readings, "_send", start_another_and_send)
        room.apply()
        assert others[0].wait() == 0
    assert room.readings() == [(1, 20), (2, 21), *([] if is_same_file else [(3, 22)])]


@pytest.mark.slow
def test_an_import_whose_broker_has_restarted_since_the_comparison_stores_nothing(room, broker, monkeypatch):
    def restart_import_and_send(*given):
        monkeypatch.setattr(import_readings, "_send", send)
        broker.stop()
        broker.start()
        room.apply()
        send(*given)

    room.write((1, 20))
    send = import_readings._send
    monkeypatch.setattr(import_readings, "_send", restart_import_and_send)
    ran = room.run("--apply")
    assert (ran.code, "run it again" in ran.err) == (Exit.FAILURE, True)
    assert room.readings() == [(1, 20)]


def test_a_preview_does_not_wait_for_an_import(room):
    room.write((1, 20))
    with import_readings._one_at_a_time(room.broker.data):
        assert b"1 new" in room.run().out


def test_an_import_that_ctrl_c_interrupts_says_to_run_it_again(room, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    room.write((1, 20))
    monkeypatch.setattr(import_readings, "_send", interrupt)
    ran = room.run("--apply")
    assert (ran.code, "run it again" in ran.err) == (Exit.FAILURE, True)


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--replace"]])
def test_an_import_that_a_crash_has_interrupted_is_completed(room, broker, monkeypatch, flags):
    def ask_and_kill(data_dir, method, path, **query):
        answer = ask(data_dir, method, path, **query)
        if method == "POST":
            broker.kill()
        return answer

    readings = [(1, 20)] * 3000 + [(2, 21)]
    room.write(*readings)
    with monkeypatch.context() as patched:
        patched.setattr(import_readings, "_REQUEST_BYTES", 1)
        patched.setattr(import_readings, "ask", ask_and_kill)
        assert "the same command completes it" in room.run("--apply").err
    broker.start()
    assert 0 < len(room.readings()) < 3000
    room.apply(*flags)
    assert room.readings() == readings


@pytest.mark.slow
def test_a_file_that_would_displace_other_readings_is_refused(room):
    room.topic = "small/1"
    room.write(*((1, random.Random(seed).randbytes(30_000).hex()) for seed in range(40)))
    ran = room.run("--apply")
    assert (ran.code, "raise its history_bytes" in ran.err) == (Exit.REFUSED, True)


def test_the_broker_measures_free_space_once_for_all_topics_of_a_log(room, monkeypatch):
    answers, ask = [], import_readings.ask

    def ask_and_note(*given, **options):
        answers.append(ask(*given, **options))
        return answers[-1]

    monkeypatch.setattr(import_readings, "ask", ask_and_note)
    room.file.write_text("time,topic,t\n" + "".join(f"2019-01-01,small/many-{number},1\n" for number in range(5)))
    assert room.broker.run("import", "readings", room.file).code == 0
    assert [answer["free_bytes"] is not None for answer in answers] == [False] * 5 + [True]


@pytest.mark.slow
def test_a_backup_has_the_imports_and_a_query_finds_their_fields(room, broker, tmp_path):
    room.file.write_text("time,co2\n2019-01-01,400\n")
    room.apply()
    assert broker.run("backup", "create", tmp_path / "backup").code == 0
    assert highway("backup", "restore", tmp_path / "backup", tmp_path / "data").code == 0
    ran = highway("query", "select * from readings", "--until", "2020-01-01", "--json", "--data-dir", tmp_path / "data")
    assert json.loads(ran.out)["co2"] == 400


@pytest.mark.parametrize(
    ("topic", "payload"), [("room/x", b"I12345678"), ("$log/history", Replacement(bytes(8), Period()).encode())]
)
def test_the_broker_refuses_records_that_its_readers_could_not_read(broker, topic, payload):
    with pytest.raises(CommandError, match=r"broker's version|reserved"):
        ask(broker.data, "POST", "imports", body=[[topic, base64.b64encode(payload).decode()]], log="rooms")


@pytest.mark.sampled
@pytest.mark.parametrize("suffix", ["parquet", "csv", "jsonl"])
@pytest.mark.slow
def test_an_export_gives_an_empty_broker_the_same_charts_and_texts(tmp_path, monkeypatch, suffix):
    def answers(site):
        charts = [
            get(site, "history", topic="meter/+", points="all", field=field) for field in ("", "mode", "p.1", ".")
        ]
        return charts, site.run(
            "query", "--field=v:text", "--field=mode:text", "select v, mode from readings order by all"
        ).out

    monkeypatch.chdir(tmp_path)
    (recipe,) = re.findall(r"\$ highway (.*meters\.parquet.*)", (ROOT / "docs/history.md").read_text())
    entries = [ROOMS | {"topic": "meter/+"}]
    sent = [
        {"ts": FIRST_S + n, "air": {"t": 200 + n}, "mode": mode, "v": "1.10", "p": [1, n], "note": "=1+1"}
        for n, mode in enumerate(["on", "off", "auto"])
    ]
    for name in "old", "new":
        (tmp_path / name).mkdir()
    with SiteBroker(tmp_path / "old", topics=entries) as old, SiteBroker(tmp_path / "new", topics=entries) as new:
        publish_all(old.port, "meter/a", [json.dumps(one).encode() for one in sent])
        publish_all(old.port, "meter/bare", [b"-21.5", b"offline"])
        assert old.run(*shlex.split(recipe.replace("parquet", suffix))).code == 0
        for site, count in (new, 5), (new, 0), (old, 0):
            ran = site.run("import", "readings", f"meters.{suffix}", "--apply")
            assert ran.out.endswith(b"imported %d readings\n" % count), ran.err
        charts, texts = answers(new)
        assert (charts, texts) == answers(old)
    assert all(charts)
    assert b"1.10  auto" in texts
    if suffix == "csv":
        assert next(csv.DictReader((tmp_path / "meters.csv").read_text().splitlines()))["note"] == "'=1+1"


def test_a_failed_export_leaves_the_earlier_file(broker, tmp_path):
    file = tmp_path / "out.parquet"
    file.write_text("earlier")
    assert broker.run("query", "select interval 1 day", "-o", file).code == Exit.USAGE
    assert broker.run("query", "select 1", "-o", tmp_path / "out.xlsx").code == Exit.USAGE
    assert [(one, one.read_text()) for one in tmp_path.iterdir()] == [(file, "earlier")]


@pytest.mark.slow
def test_the_commit_time_is_no_field_in_an_export_but_is_one_in_other_files(broker, room):
    room.file = room.file.with_suffix(".jsonl")
    other = {"time": "2025-01-01T01:00:00Z", "commit_ms": 5}
    exported = other | {"offset": 0, "time_ms": FIRST_S * 1000 + 3_600_000, "topic": room.topic, "qos": 1}
    room.file.write_text(json.dumps(other))
    assert b"commit_ms" in room.run().out
    room.file.write_text(json.dumps(exported | {"retain": False, "payload": '{"air": {"t": 205}}'}))
    room.apply()
    assert room.readings() == [(1, 20.5)]
