"""The commands of docs/history.md, as printed."""

import re
import shlex

import duckdb
import pytest
import yaml

from tests.harness.access import SiteBroker
from tests.harness.broker_process import ROOT
from tests.harness.commands import highway

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs" / "history.md").read_text()


def test_old_readings_go_in_and_all_come_out(tmp_path, monkeypatch):
    def run(phrase):
        (line,) = re.findall(rf"(?m)^\$ highway (.*{phrase}.*)$", GUIDE)
        ran = highway(*shlex.split(line))
        assert ran.code == 0, ran.err
        return ran.out

    monkeypatch.chdir(tmp_path)
    years = [2019, 2020, 2021, 2021]  # the last reading is a duplicate
    lines = ["time;kwh", *(f"01.03.{year} 12:00;2,5" for year in years)]
    (tmp_path / "hall.csv").write_text("\n".join(lines))
    (entry,) = yaml.safe_load(re.search(r"(?s)```yaml\n(.*?)```", GUIDE)[1])
    with SiteBroker(tmp_path, topics=[entry]):
        run("hall.csv")
    assert run("select distinct").split() == [b"total", b"7.5"]
    run("meters.parquet")
    rows = duckdb.sql("select year(time), topic, kwh, payload from 'meters.parquet'").fetchall()
    assert rows == [(year, "meter/hall", 2.5, None) for year in years]
