"""Neither a query nor a chart computes with SenML values of different units, in messages or in history blocks."""

import asyncio
import json

import pytest

from tests.harness.commands import highway
from tests.history.answers import chart, copy_files, query
from tests.history.held_site import running_site
from tests.history.simulated_site import LOG

pytestmark = pytest.mark.slow

MEAN = "select avg(temp) from readings"
MEANS = 'select avg("temp[Cel]"), avg("temp[K]") from readings'


def pack(unit, value, other_records):
    others = [{"n": f"other{number}", "u": "V", "v": 3} for number in range(other_records)]
    return json.dumps([*others, {"n": "temp", "u": unit, "v": value}]).encode()


@pytest.mark.sampled
@pytest.mark.parametrize("other_records", [1, 70])
@pytest.mark.parametrize("history", [None, "3650d"])
@pytest.mark.parametrize("readings", [None, "senml"])
def test_a_change_of_unit_is_not_averaged(tmp_path, monkeypatch, readings, history, other_records):
    monkeypatch.setattr("highway.cli.commands.query.source._SAMPLE_READINGS", 10)

    async def run():
        async with running_site(history, time_field=None, readings=readings) as site:
            for unit, value in ("Cel", 20), ("K", 293), ("Cel", 22):
                site.store(LOG, *[pack(unit, value, other_records)] * 30, topic=b"room/a")
                site.pass_time(1)
            if history:
                await site.write_all()
            copy_files(site, tmp_path / "data")
            return await chart(site, topic="room/a", field="temp", aggregate="mean")

    (series,) = asyncio.run(run())["series"]
    refused = highway("query", MEAN, "--data-dir", tmp_path / "data")
    assert (refused.code != 0, refused.out) == (True, b"")
    assert '"temp[Cel]"' in refused.err
    assert '"temp[K]"' in refused.err
    assert (series["points"][0]["value"], series["unit"], series["unconverted"]) == (21, "Cel", 30)

    assert query(tmp_path / "data", MEANS) == ([(21, 293)], "")
    assert query(tmp_path / "data", "select avg(other0) from readings") == ([(3,)], "")


@pytest.mark.sampled
@pytest.mark.parametrize("other_records", [1, 70])
@pytest.mark.parametrize("history", [None, "3650d"])
def test_a_change_of_unit_in_a_nested_pack_is_not_averaged(tmp_path, history, other_records):
    async def run():
        async with running_site(history, time_field=None) as site:
            for unit, value in ("Cel", 20), ("K", 293), ("Cel", 22):
                site.store(LOG, *[b'{"e": %b}' % pack(unit, value, other_records)] * 30, topic=b"room/a")
                site.pass_time(1)
            if history:
                await site.write_all()
            copy_files(site, tmp_path / "data")
            return await chart(site, topic="room/a", field="e.temp", aggregate="mean")

    (series,) = asyncio.run(run())["series"]
    assert (series["points"][0]["value"], series["unconverted"]) == (21, 30)
    refused = highway("query", MEAN, "--field", "temp=e.temp", "--data-dir", tmp_path / "data")
    assert '"temp[K]"' in refused.err
    assert query(tmp_path / "data", MEANS, "--field", "temp=e.temp") == ([(21, 293)], "")
