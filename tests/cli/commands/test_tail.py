"""`highway tail` names the offsets that retention has deleted before it could read them."""

import pytest

from highway.cli.commands import tail


@pytest.mark.parametrize(
    ("log_start", "start", "said"),
    [(5, "2", "highway: offsets 2..4 of log a were deleted or never used\n"), (5, "5", ""), (5, "earliest", "")],
)
def test_deleted_offsets_are_named_but_other_holes_are_not(highway, monkeypatch, log_start, start, said):
    def ask(_data_dir, _method, path, **_query):
        if path.endswith("/records"):
            return [{"offset": 7, "timestamp": 0, "topic": "a", "payload": "x"}]
        return {"log": "a", "log_start_offset": log_start, "high_watermark": 8}

    monkeypatch.setattr(tail, "ask", ask)
    ran = highway("tail", "a", "--from", start, "-C", 1, "--data-dir", "data")
    assert (ran.code, ran.err) == (0, said)
