"""`highway devices` joins the pages of a list that changes while it is read."""

import json
from importlib import import_module

import pytest

from highway.cli.commands.devices import _first_rows

pytestmark = pytest.mark.slow

COUNT = 12_000
STATES = ["silent", "ok"]


def listed(changes, limit):
    """Read a list whose first half is silent. After each page, the next of `changes` sets the state of some topics."""
    states = {f"t/{number}": STATES[number >= COUNT // 2] for number in range(COUNT)}
    changes = iter(changes)

    def ask_page(skip, limit):
        topics = sorted(states, key=lambda topic: STATES.index(states[topic]))[int(skip) :][: min(int(limit), 5000)]
        page = {
            "total": COUNT,
            "devices": [{"topic": topic, "client": "c", "state": states[topic]} for topic in topics],
        }
        numbers, state = next(changes, ((), ""))
        states.update({f"t/{number}": state for number in numbers})
        return page

    return [row["topic"] for row in _first_rows(ask_page, limit)[0]]


@pytest.mark.parametrize(
    "changes",
    [[], [(range(10), "ok")], [(range(4000), "ok")], [(range(4750, 4751), "ok"), (range(6000, 7000), "silent")]],
)
def test_rows_that_change_their_state_hide_no_other_row(changes):
    topics = listed(changes, 10**9)
    assert len(set(topics)) == len(topics)
    assert set(topics) == {f"t/{number}" for number in range(COUNT)}


@pytest.mark.parametrize("limit", [1, 5000, 5001, COUNT])
def test_the_limit_applies_across_pages(limit):
    assert listed([], limit) == [f"t/{number}" for number in range(limit)]


@pytest.mark.parametrize("limit", [1, 2, 3, 5, 100])
def test_the_client_that_was_refused_last_comes_first(highway, monkeypatch, tmp_path, limit):
    rows = [{"state": "refused", "topic": "t", "client": "sensor"}]
    rows += [{"state": "refused", "topic": None, "client": name, "refusal": {"when_ms": ord(name)}} for name in "abc"]
    rows += [{"state": "ok", "topic": None, "client": name} for name in ("pump", "valve")]

    def ask(*_, skip, limit, state, **__):
        found = [{**row, "alarms": []} for row in rows if state in (None, row["state"])]
        return {"total": len(found), "complete": True, "devices": found[int(skip) :][: int(limit)]}

    monkeypatch.setattr(import_module("highway.cli.commands.devices"), "ask", ask)
    ran = highway("devices", "--json", "--limit", str(limit), "--data-dir", tmp_path)
    clients = [json.loads(line)["client"] for line in ran.out.splitlines()]
    assert clients == ["sensor", "c", "b", "a", "pump", "valve"][:limit]
