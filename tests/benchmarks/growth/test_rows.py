"""Every command and route has a row, and every row does its job. No test depends on a time."""

import re

import pytest

import highway.server.http.application  # noqa: F401  it imports all routes
from highway.server.http.openapi import PATHS
from tests.benchmarks.growth import __main__ as growth
from tests.benchmarks.growth.commands import UNTIMED
from tests.benchmarks.growth.measuring import ROWS, built_sites, call, sizes_of
from tests.benchmarks.growth.meter import Cost
from tests.benchmarks.growth.row import ALL, ONE, Result, Row
from tests.benchmarks.growth.sites import Sizes
from tests.cli.command_tree import LEAVES
from tests.harness.broker_process import ROOT


def has_row(pattern):
    return any(re.match(f"{pattern}([ ?]|$)", row.name) for row in ROWS)


def test_every_command_has_either_a_row_or_a_reason_for_having_none():
    commands = [" ".join(words) for words in LEAVES]
    assert {command for command in commands if not has_row(command)} == set(UNTIMED)


def test_every_route_has_a_row():
    routes = [f"{method.upper()} {path.removeprefix('/api/v1/')}" for path in PATHS for method in PATHS[path]]
    assert [route for route in routes if not has_row(re.sub(r"{\w+}", "[^/? ]+", route))] == []


def test_each_row_has_its_own_name():
    assert len({row.name for row in ROWS}) == len(ROWS)


def test_all_sizes_grow_unless_the_row_or_the_user_names_some():
    plain, own = Row("plain", ALL, None), Row("own", ALL, None, {"logs": 1000})
    assert sizes_of(plain) == (Sizes(), Sizes(*(10 * size for size in Sizes())))
    assert sizes_of(plain, growing=["rules"]) == (Sizes(), Sizes(rules=5000))
    usual, tenfold = sizes_of(own, scale=0.5)
    assert (usual.logs, tenfold) == (500, usual._replace(logs=5000))


@pytest.mark.parametrize(
    ("limit", "usual_s", "tenfold_s", "pause_s", "misses"),
    [
        (ONE, 0.01, 0.019, 0.24, []),
        (ONE, 0.01, 0.021, 0, ["growth"]),
        (ONE, 0.0001, 0.001, 0, []),
        (ALL, 0.01, 0.12, 0.26, ["pause"]),
        (ALL, 0.01, 0.14, 0.26, ["growth", "pause"]),
    ],
)
def test_a_row_misses_by_its_growth_above_the_noise_or_by_a_pause(limit, usual_s, tenfold_s, pause_s, misses):
    result = Result(Row("row", limit, None), Cost(usual_s, 0, 0, 0), Cost(0, tenfold_s, 0, pause_s))
    assert result.misses == misses
    assert (result.badness > 1) == bool(misses)


@pytest.mark.weekly
@pytest.mark.slow
def test_every_row_does_its_job_on_a_tiny_site():
    tiny, _ = sizes_of(ROWS[0], scale=0)
    failures = {}
    with built_sites(ROOT, [tiny]) as (site,):
        for row in ROWS:
            try:
                call(row, site)
            except AssertionError as error:
                failures[row.name] = error
    assert failures == {}


@pytest.mark.weekly
@pytest.mark.slow
def test_the_report_has_the_chosen_rows_and_names_one_that_fails(capsys, monkeypatch):
    broken = Row("broken ping", ONE, lambda site: site.do("GET nothing"))
    monkeypatch.setattr(growth, "ROWS", [broken, *ROWS])
    assert growth.main(["--only", " ping;highway ban list", "--scale", "0"]) == 1
    report = capsys.readouterr().out
    assert sorted(re.findall(r"\| `(.*)` \|", report)) == ["MQTT ping", "highway ban list"]
    assert re.search(r"3 rows: \d missed a limit, 1 failed\nfailed: `broken ping`: .*404", report)
