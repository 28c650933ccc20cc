"""Flags and fields that scripts for the first release use."""

import json

from highway.storage import LogSettings
from highway.storage.disk.filesystem import FileSystem
from tests.storage.harness import StorageHarness


def test_config_diff_compares_two_files_without_a_broker(highway, tmp_path):
    (tmp_path / "old.yaml").write_text("limits: {max_inflight: 5}")
    (tmp_path / "new.yaml").write_text("limits: {max_inflight: 7}")
    plan = json.loads(highway("config", "diff", "new.yaml", "--against", "old.yaml", "--json").out)
    assert [change["change"] for change in plan["changes"]] == ["5 -> 7 for new connections"]
    assert plan["deletes_data"] is False


def test_config_schema_prints_the_schema_of_topic_entries(highway, tmp_path):
    highway("config", "init")
    assert highway("config", "schema", "--topics").out == (tmp_path / "topics.schema.json").read_text()


def test_log_inspect_lists_frames_and_with_verify_whole_logs(highway, tmp_path):
    harness = StorageHarness(FileSystem(), directory=tmp_path / "highway-data")
    for payloads in ([b"first", b"second"], [b"third"]):
        harness.open([LogSettings("a", compression="none")])
        harness.append("a", *payloads)
        harness.close()
    frames = [json.loads(line) for line in highway("log", "inspect", "--json").out.splitlines()]
    ran = highway("log", "inspect", "--verify", "--json")
    log = json.loads(ran.out)
    assert [frame["records"] for frame in frames] == [2, 1]
    assert (ran.code, log["records"], log["damaged"]) == (0, 3, False)
    assert [one for frame in frames for one in frame["segments"][0]["frames"]] == log["segments"][0]["frames"]

    (path,) = tmp_path.rglob("*.log")
    path.write_bytes(path.read_bytes().replace(b"first", b"worst"))
    ran = highway("log", "inspect", "--verify")
    assert ran.code == 5
    assert f"{path.name}: damaged: bytes" in ran.err
    ran = highway("log", "inspect", "--json")
    assert (ran.code, json.loads(ran.out)["damaged"]) == (0, True)
    assert json.loads(highway("log", "repair", "--json").out)["applied"] is False
    assert json.loads(highway("log", "repair", "--apply", "--json").out)["applied"] is True
