"""`highway log verify`, `dump`, `gaps`, `repair` and `compact` with data directories in every state."""

import json
import re
import shutil
from dataclasses import replace

import pytest

from highway.cli.console.exits import Exit
from tests.cli.data_directory import (
    LOGS,
    NO_DATA_DIRECTORY,
    RunningStorage,
    append,
    fill,
    flip,
    killed,
    open_storage,
    payload,
    stopped,
)
from tests.cli.fake_terminal import open_terminal

pytestmark = pytest.mark.usefixtures("short_verification_pause")


def segments(data, log="telemetry"):
    return sorted((data / "logs").glob(f"{log}-*/*.log"))


def contents(data):
    return {
        path.relative_to(data): path.read_bytes() for path in data.rglob("*") if path.is_file() and path.name != "LOCK"
    }


# verify


@pytest.mark.slow
def test_an_intact_directory_is_verified_without_changes(highway, data):
    before = contents(data)
    ran = highway("log", "verify")
    assert (ran.code, ran.err) == (0, "")
    *logs, last = ran.out.splitlines()
    assert [line.split(":")[0] for line in logs] == ["log control", "log telemetry"]
    assert "100 records in" in logs[1]
    assert "offsets 0..99" in logs[1]
    assert last.endswith(" B: intact")
    assert contents(data) == before, "`verify` changed a file"


@pytest.mark.slow
def test_verify_after_a_kill_shows_the_records_that_only_the_journal_has(highway, tmp_path):
    killed(tmp_path / "highway-data")
    ran = highway("log", "verify", "--json")
    found = json.loads(ran.out)
    assert (ran.code, found["damaged"], found["lost_offsets"]) == (0, False, 0)
    telemetry = next(log for log in found["logs"] if log["log"] == "telemetry")
    assert telemetry["records_in_journal"] > 0
    assert telemetry["records"] + telemetry["records_in_journal"] == telemetry["log_end_offset"] == 100
    assert (
        sum(path.stat().st_size for path in (tmp_path / "highway-data").rglob("*") if path.is_file()) >= found["bytes"]
    )


def test_a_damaged_frame_is_reported_with_log_segment_bytes_and_offsets(highway, data):
    damaged = segments(data)[0]
    flip(damaged, 200)
    ran = highway("log", "verify")
    assert (ran.code, ran.err) == (Exit.DAMAGED, "")
    (line,) = [line for line in ran.out.splitlines() if line.startswith("damaged: ")]
    assert f"{damaged.relative_to(data.parent)}: bytes 128.." in line
    assert "log telemetry lost offsets 0.." in line
    assert ran.out.splitlines()[-1].endswith("offsets lost")
    found = json.loads(highway("log", "verify", "--json").out)
    (finding,) = found["findings"]
    (lost,) = finding["lost"]
    assert found["damaged"] is True
    assert found["lost_offsets"] == lost["to_offset"] - lost["from_offset"]
    assert (finding["kind"], finding["log"], finding["position"]) == ("segment", "telemetry", 128)
    assert finding["position"] < 200 < finding["end_position"]
    assert lost["recorded"] is False


def test_only_the_named_logs_are_checked(highway, data):
    flip(segments(data)[0], 200)
    assert highway("log", "verify", "control").code == 0
    assert highway("log", "verify", "control", "telemetry").code == Exit.DAMAGED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "position", "words"),
    [
        ("FORMAT", 20, "checksum of FORMAT"),
        ("CHECKPOINT.a", 100, "the other checkpoint is used"),
        ("meta/*.snap", 40, "nothing is lost"),
        ("meta/*.copy", 40, "nothing is lost"),
        ("logs/telemetry-*/*.idx", 90, "the checksum of the index is wrong"),
        ("logs/telemetry-*/*.log", 50, "a copy of it is intact"),
    ],
)
def test_damage_without_lost_messages_is_reported(pattern, position, words, highway, data):
    path = min(data.glob(pattern))
    flip(path, position)
    ran = highway("log", "verify")
    assert ran.code == Exit.DAMAGED
    (line,) = [line for line in ran.out.splitlines() if line.startswith("damaged: ")]
    assert str(path.relative_to(data.parent)) in line
    assert words in line
    assert ran.out.splitlines()[-1].endswith("1 damaged range, 0 offsets lost")


@pytest.mark.slow
def test_a_damaged_journal_is_reported_with_the_offsets_of_all_its_logs(highway, tmp_path):
    data = killed(tmp_path / "highway-data")
    journal = next(path for path in sorted((data / "journal").iterdir()) if b"telemetry 92" in path.read_bytes())
    flip(journal, journal.read_bytes().rindex(b"telemetry 92"))
    before = contents(data)
    found = json.loads(highway("log", "verify", "--json").out)
    finding = next(finding for finding in found["findings"] if finding["lost"])
    assert finding["kind"] == "journal"
    lost = {lost["log"]: (lost["from_offset"], lost["to_offset"]) for lost in finding["lost"]}
    assert lost == {"control": (90, 95), "telemetry": (90, 95)}
    assert contents(data) == before


@pytest.mark.slow
def test_a_damaged_frame_before_a_gap_is_counted_once(highway, tmp_path):
    data = killed(tmp_path / "highway-data")
    with_gap = open_storage(data)
    append(with_gap.logs["control"])
    with_gap.settle()
    with_gap.close()
    *_, last, behind = map(json.loads, highway("log", "inspect", "control", "--json").out.splitlines())
    assert behind["base_offset"] > last["base_offset"] + last["records"] == 100
    flip(segments(data, "control")[0], last["position"] + 60)
    found = json.loads(highway("log", "verify", "--json").out)
    (finding,) = (finding for finding in found["findings"] if finding["damaged"])
    assert finding["kind"] == "segment"
    assert found["lost_offsets"] == last["records"]


def test_missing_and_truncated_segments_are_reported_as_losses(highway, data):
    gone, *_, active = segments(data)
    gone.unlink()
    with active.open("r+b") as file:
        file.truncate(active.stat().st_size - 5)
    ran = highway("log", "verify")
    assert ran.code == Exit.DAMAGED
    hole, short = [line for line in ran.out.splitlines() if line.startswith("damaged: ")]
    assert "offsets are missing, and no gap is recorded for them; log telemetry lost offsets 0.." in hole
    assert "were durable; log telemetry lost offsets" in short
    assert short.endswith("..99")


@pytest.mark.slow
def test_a_torn_write_is_not_reported_as_damage(highway, tmp_path):
    data = torn(tmp_path / "highway-data")
    ran = highway("log", "verify")
    assert ran.code == 0
    (line,) = [line for line in ran.out.splitlines() if line.startswith("note: ")]
    assert "a torn frame, or one that is being written" in line
    assert f"{data.name}/journal/" in line


def torn(directory):
    """Return a data directory whose journal ends with an incomplete frame."""
    data = killed(directory)
    (journal,) = [path for path in (data / "journal").iterdir() if payload("telemetry", 99) in path.read_bytes()]
    content = journal.read_bytes()
    last = content.rindex(b"\xca\xfeJF")
    length = int.from_bytes(content[last + 4 : last + 8], "big")
    journal.write_bytes(content[: last + 40] + bytes(length - 10) + b"half frame" + bytes(4096))
    (data / "SYNCED").unlink()  # it shows that the frame was complete
    return data


@pytest.mark.slow
def test_verify_finds_no_damage_while_the_broker_is_busy(highway, tmp_path):
    directory = tmp_path / "highway-data"
    logs = [replace(LOGS[0], segment_bytes=50_000, retention_bytes=300_000), *LOGS[1:]]
    with RunningStorage(directory, logs) as running:
        while running.starts["telemetry"] < 20_000:
            ran = highway("log", "verify", "--json")
            found = json.loads(ran.out)
            assert ran.code == 0, found["findings"]
            running.wait_for(running.acknowledged["control"] + 500)
    assert running.checkpoints > 5


@pytest.mark.parametrize(
    "words",
    [
        ("log", "verify", "--data-dir", "nowhere"),
        ("log", "dump", "telemetry", "--data-dir", "nowhere"),
        ("log", "gaps", "--data-dir", "nowhere"),
        ("log", "repair", "--data-dir", "nowhere"),
    ],
)
def test_a_missing_data_directory_has_exit_code_3(words, highway):
    assert highway(*words) == (Exit.NOT_FOUND, "", f"Error: nowhere {NO_DATA_DIRECTORY}\n")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["verify", "dump", "gaps"])
def test_an_unknown_log_has_exit_code_3(command, highway, data):
    ran = highway("log", command, "nope")
    assert (ran.code, ran.out) == (Exit.NOT_FOUND, "")
    assert "no log 'nope'" in ran.err
    assert "control, telemetry" in ran.err


def test_a_newer_format_is_refused(highway, data):
    from highway.storage.disk.layout import encode_format

    (data / "FORMAT").write_bytes(encode_format(99))
    ran = highway("log", "verify")
    assert ran.code == Exit.FAILURE
    assert "format 99" in ran.err


# dump


def offsets(out):
    return [int(line.split()[0]) for line in out.splitlines()]


@pytest.mark.slow
@pytest.mark.parametrize("make", [stopped, killed])
def test_dump_prints_every_record_in_order(make, highway, tmp_path):
    make(tmp_path / "highway-data")
    ran = highway("log", "dump", "telemetry")
    assert (ran.code, ran.err) == (0, "")
    lines = ran.out.splitlines()
    assert offsets(ran.out) == list(range(100))
    offset, time, quality, topic, *words = lines[7].split()
    assert (offset, quality, topic, " ".join(words)) == ("7", "1-", "highway/A2/telemetry", "telemetry 7")
    assert time.startswith("20")
    assert time.endswith("Z")


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--from", "90"], range(90, 100)),
        (["--from", "95", "--until", "98"], range(95, 98)),
        (["--from", "-3"], range(97, 100)),
        (["--until", "-97"], range(3)),
        (["--limit", "4"], range(4)),
        (["--from", "latest"], []),
        (["--from", "@0", "--limit", "1"], [0]),
        (["--from", "@2100-01-01T00:00:00Z"], []),
        (["--until", "1h"], []),
        (["--from", "1h", "--limit", "2"], [0, 1]),
        (["--topic", "highway/A0/#", "--limit", "6"], [0, 1, 2, 3, 4, 15]),
        (["--topic", "highway/A0/#", "--from", "-6"], [79, 90, 91, 92, 93, 94]),
        (["--from", "-5", "--until", "20"], range(15, 20)),
        (["--from", "-50", "--until", "20"], range(20)),
        (["--from", "-5", "--until", "0"], []),
        (["--from", "-10", "--until", "-5"], range(90, 95)),
        (["--topic", "highway/A0/#", "--from", "-3", "--until", "17"], [4, 15, 16]),
        (["--topic", "highway/A0/#", "--from", "-6", "--until", "-3"], [79, 90, 91]),
    ],
)
def test_dump_can_be_limited_to_a_range(words, expected, highway, data):
    ran = highway("log", "dump", "telemetry", *words)
    assert (ran.code, ran.err, offsets(ran.out)) == (0, "", list(expected))


def test_dump_says_that_a_topic_matches_nothing(highway, data):
    ran = highway("log", "dump", "telemetry", "--topic", "nope")
    advice = "topics are case-sensitive, and `highway devices` lists them"
    assert ran == (0, "", f"highway: no readable message matches --topic 'nope'; {advice}\n")


def test_dump_can_print_json(highway, data):
    (line,) = highway("log", "dump", "control", "--from", "42", "--limit", "1", "--json").out.splitlines()
    record = json.loads(line)
    assert record["offset"] == 42
    assert record["payload"] == payload("control", 42).decode()
    assert (record["qos"], record["retain"], record["topic"]) == (1, False, "highway/A1/control")
    assert record["time"].startswith("20")


def test_dump_skips_damage_and_reports_it(highway, data):
    flip(segments(data)[0], 200)
    ran = highway("log", "dump", "telemetry")
    assert ran.code == Exit.DAMAGED
    found = offsets(ran.out)
    assert found == list(range(found[0], 100))
    assert f"highway: offsets 0..{found[0] - 1} can't be read: " in ran.err


@pytest.mark.parametrize("content", [bytes(1000), None], ids=["without a header", "deleted"])
def test_dump_goes_on_after_an_unreadable_segment(highway, data, content):
    first, second, *_ = segments(data)
    first.with_suffix(".idx").unlink()
    first.unlink()
    if content is not None:
        first.write_bytes(content)
    ran = highway("log", "dump", "telemetry")
    assert ran.code == Exit.DAMAGED
    assert offsets(ran.out) == [*range(int(second.stem), 100)]


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--from", "soon"], ["--until", "@"], ["--topic", "a/#/b"], ["--limit", "0"]])
def test_invalid_positions_are_reported(words, highway, data):
    ran = highway("log", "dump", "telemetry", *words)
    assert (ran.code, ran.out) == (Exit.USAGE, "")


# gaps and repair


@pytest.mark.slow
def test_gaps_lists_the_unused_offsets_of_an_unclean_stop(highway, tmp_path):
    data = killed(tmp_path / "highway-data")
    open_storage(data).close()
    assert highway("log", "gaps", "telemetry") == (0, "", "nothing to list\n")
    ran = highway("log", "gaps")
    _, line = ran.out.splitlines()
    assert line.split()[:2] == ["control", f"100..{5 + 65_536 - 1}"]
    assert "unclean-stop" in line
    assert json.loads(highway("log", "gaps", "--json").out)["from_offset"] == 100


def test_gaps_works_without_a_checkpoint(highway, data):
    for slot in "ab":
        (data / f"CHECKPOINT.{slot}").write_bytes(b"")
    ran = highway("log", "gaps")
    assert ran.code == Exit.DAMAGED
    assert "no readable checkpoint" in ran.err


@pytest.mark.slow
def test_repair_of_an_intact_directory_changes_nothing(highway, data):
    before = contents(data)
    assert highway("log", "repair") == (0, "nothing to repair\n", "")
    assert highway("log", "repair", "--apply") == (0, "nothing to repair\n", "")
    assert contents(data) == before


def damage_everything(data):
    """Damage one place in each kind of file. Two of them lose records. Return the damaged checkpoint, the older one."""
    older = min(data.glob("CHECKPOINT.*"), key=lambda path: path.read_bytes()[16:24])
    first, *_, active = segments(data)
    flip(first, 200)
    flip(active, active.stat().st_size - 3)
    flip(sorted(data.glob("logs/telemetry-*/*.idx"))[1], 90)
    flip(segments(data, "control")[0], 20)
    flip(next(data.glob("meta/*.snap")), 40)
    flip(older, 100)
    flip(data / "FORMAT", 20)
    return older


@pytest.mark.slow
def test_repair_without_apply_only_prints_its_plan(highway, data):
    damage_everything(data)
    before = contents(data)
    ran = highway("log", "repair")
    assert ran.code == Exit.DAMAGED
    assert len([line for line in ran.out.splitlines() if line.startswith("to repair: ")]) == 7
    assert ran.out.splitlines()[-1] == "nothing was changed; --apply repairs"
    found = json.loads(highway("log", "repair", "--json").out)
    assert len(found["findings"]) == 7
    assert contents(data) == before


@pytest.mark.slow
def test_a_broker_starts_without_damage_after_a_repair(highway, data):
    checkpoint = damage_everything(data)
    damaged = contents(data)
    lost = json.loads(highway("log", "verify", "--json").out)["lost_offsets"]
    ran = highway("log", "repair", "--apply", "--json")
    assert ran.code == 0, ran.out
    done = json.loads(ran.out)
    assert (len(done["findings"]), done["left"]) == (7, [])
    ran = highway("log", "verify")
    assert ran.code == Exit.DAMAGED, "the lost records are still missing"
    assert {line.rpartition(", ")[2] for line in ran.out.splitlines() if line.startswith("damaged: ")} == {
        "recorded as a gap"
    }
    assert highway("log", "verify", "--only-new").code == 0
    recorded = [json.loads(line) for line in highway("log", "gaps", "--json").out.splitlines()]
    assert sum(gap["to_offset"] - gap["from_offset"] for gap in recorded if gap["reason"] == "corruption") == lost
    storage = open_storage(data)
    assert storage.report.clean
    assert not storage.report.damaged
    assert storage.meta.get(b"key") == b"value"
    storage.close()
    kept = b"".join(path.read_bytes() for path in (data / "quarantine").iterdir())
    for name in ("FORMAT", checkpoint.name):
        assert damaged[next(path for path in damaged if path.name == name)] in kept, "the replaced file was not kept"


@pytest.mark.slow
@pytest.mark.parametrize("records", [20, 0])
def test_repair_replaces_an_active_segment_without_a_header(highway, data, records):
    if not records:
        storage = open_storage(data)
        storage.logs["telemetry"].roll(lambda: None)
        storage.settle()
        storage.close()
    *_, active = segments(data)
    content = bytes(128) + active.read_bytes()[128:]
    active.write_bytes(content)
    assert highway("log", "verify").code == Exit.DAMAGED
    assert highway("log", "repair", "--apply").code == 0
    assert highway("log", "verify").code == 0
    assert len(highway("log", "gaps").out.splitlines()) == (2 if records else 0)
    assert offsets(highway("log", "dump", "telemetry").out) == list(range(100 - records))
    assert content in [path.read_bytes() for path in (data / "quarantine").iterdir()]
    storage = open_storage(data)
    assert storage.report.clean
    assert append(storage.logs["telemetry"]) == 105
    storage.close()
    assert offsets(highway("log", "dump", "telemetry").out) == [*range(100 - records), *range(100, 105)]


@pytest.mark.slow
def test_repair_moves_a_torn_write_to_the_quarantine(highway, tmp_path):
    data = torn(tmp_path / "highway-data")
    assert highway("log", "repair").code == 0, "a torn write is not damage"
    ran = highway("log", "repair", "--apply")
    assert ran.code == 0
    assert "torn bytes cut and kept in quarantine" in ran.out
    assert any(b"half frame" in path.read_bytes() for path in (data / "quarantine").iterdir())
    assert highway("log", "verify").out.splitlines()[-1].endswith("intact")
    assert offsets(highway("log", "dump", "telemetry").out) == list(range(95))


@pytest.mark.slow
def test_repair_is_refused_while_a_broker_runs(highway, tmp_path):
    data = tmp_path / "highway-data"
    storage = fill(data)
    flip(segments(data)[0], 200)
    before = contents(data)
    ran = highway("log", "repair", "--apply")
    assert (ran.code, ran.out) == (Exit.REFUSED, "")
    assert "in use by pid" in ran.err
    assert highway("log", "repair").code == Exit.DAMAGED, "without --apply, it may run"
    assert contents(data) == before
    storage.close()


@pytest.mark.slow
def test_repair_stops_if_the_quarantine_is_full(highway, data, monkeypatch):
    monkeypatch.setattr("highway.storage.recovery.quarantine._MAX_BYTES", 10)
    flip(min(data.glob("logs/telemetry-*/*.idx")), 90)
    before = contents(data)
    ran = highway("log", "repair", "--apply")
    assert ran.code == Exit.FAILURE
    assert "no space for a copy" in ran.err
    assert contents(data) == before


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["", "a", "ab"])
def test_repair_without_any_checkpoint_scans_everything(highway, data, missing):
    for slot in "ab":
        flip(data / f"CHECKPOINT.{slot}", 100)
    for slot in missing:
        (data / f"CHECKPOINT.{slot}").unlink()
    assert "a new one is written, from segments and journal" in highway("log", "repair").out
    assert highway("log", "repair", "--apply").code == 0
    shutil.rmtree(data / "quarantine")
    assert highway("log", "verify").code == 0
    assert offsets(highway("log", "dump", "telemetry").out) == list(range(100))


def test_repair_replaces_missing_snapshots(highway, data):
    for path in (data / "meta").iterdir():
        path.unlink()
    assert "the snapshot is missing" in highway("log", "verify").out
    assert highway("log", "repair", "--apply").code == 0
    assert highway("log", "verify").code == 0


def test_a_progress_bar_is_shown_only_on_a_terminal(highway, data, monkeypatch):
    piped = highway("log", "verify")
    assert (piped.code, piped.err) == (0, "")
    assert piped.out.splitlines()[-1].endswith("intact")

    terminal = open_terminal(monkeypatch)
    ran = highway("log", "verify")
    assert (ran.code, ran.out) == (0, piped.out)
    assert re.search(r"verified +\[#+-*\] +\d+%", terminal.getvalue())


# compact


@pytest.mark.slow
def test_compact_without_apply_only_prints_its_plan(highway, data):
    before = contents(data)
    ran = highway("log", "compact", "telemetry")
    assert (ran.code, ran.err) == (0, "")
    line, last = ran.out.splitlines()
    assert line.startswith("log telemetry: 100 records of ")
    assert last == "nothing was changed; --apply compacts"
    assert contents(data) == before
    (found,) = map(json.loads, highway("log", "compact", "telemetry", "--json").out.splitlines())
    assert (found["records"], found["records_left"], found["applied"]) == (100, found["topics"], False)


@pytest.mark.slow
def test_compact_keeps_the_newest_of_each_topic_at_its_offset(highway, data):
    def dumped(*words):
        return [json.loads(line) for line in highway("log", "dump", "telemetry", "--json", *words).out.splitlines()]

    before = dumped()
    newest = {record["topic"]: record for record in before}
    ran = highway("log", "compact", "telemetry", "--apply", "--json")
    assert (ran.code, ran.err) == (0, "")
    found = json.loads(ran.out)
    assert (found["records"], found["records_left"], found["topics"]) == (100, len(newest), len(newest))
    assert found["bytes_left"] < found["bytes"]
    assert dumped() == sorted(newest.values(), key=lambda record: record["offset"])
    topic = before[-1]["topic"]
    assert dumped("--topic", topic) == [newest[topic]]
    assert dumped("--from", "-2") == sorted(newest.values(), key=lambda record: record["offset"])[-2:]
    assert highway("log", "gaps", "telemetry").out == ""
    verified = highway("log", "verify")
    assert (verified.code, "damaged" in verified.out, "note" in verified.out) == (0, False, False)
    assert json.loads(highway("log", "compact", "telemetry", "--apply", "--json").out)["records"] == len(newest)


@pytest.mark.slow
def test_compact_is_refused_while_a_broker_runs(highway, tmp_path):
    data = tmp_path / "highway-data"
    storage = fill(data)
    before = contents(data)
    ran = highway("log", "compact", "telemetry", "--apply")
    assert (ran.code, ran.out) == (Exit.REFUSED, "")
    assert "in use by pid" in ran.err
    assert highway("log", "compact", "telemetry").code == 0, "without --apply, it may run"
    assert contents(data) == before
    storage.close()


def test_compact_needs_the_name_of_a_log(highway, data):
    assert highway("log", "compact").code == 2
    assert highway("log", "compact", "nope").code == Exit.NOT_FOUND
