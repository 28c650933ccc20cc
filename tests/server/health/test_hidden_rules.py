"""`status` warns if the order of the files takes a sensor away from an alarm rule, and only then."""

import json

import pytest

from highway.server.health.kinds import ProblemKind
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = [IGNORE_PGPY, pytest.mark.slow]

RULES = {"fields": {"temp": {"alarm": {"above": -15}}}}
FREEZERS = {"topic": "+/cold/+", "log": "freezers", **RULES}
EAST = {"topic": "east/#", "log": "east"}
EXCEPTION = {"topic": "east/cold/+", "log": "exception"}


def warnings_with(site, **files):
    folder = site.folder / "conf.d"
    folder.mkdir(exist_ok=True)
    for name, entries in files.items():
        (folder / f"{name}.yaml").write_text(json.dumps({"topics": entries}))
    site.command("reload", "--allow-trim")
    return [one.text for one in site.found(ProblemKind.UNCHECKED)]


def test_only_an_accidental_overlap_with_a_real_topic_is_reported(site):
    site.start()
    site.publish({"temp": -20}, topic="east/office/1")
    assert warnings_with(site, a=[EAST], b=[FREEZERS]) == []
    for number in 1, 2:
        site.publish({"temp": -20}, topic=f"east/cold/{number}")
    (text,) = warnings_with(site)
    assert all(words in text for words in ("east/cold/1", "'east/#'", "a.yaml:1", "'+/cold/+'", "b.yaml:1"))
    assert warnings_with(site, b=[{"topic": "+/cold/+", "log": "freezers", "silent_after": "1h"}]) == [text]

    assert warnings_with(site, a=[FREEZERS], b=[EAST]) == []  # as the warning advises
    assert warnings_with(site, a=[EAST, FREEZERS], b=[]) == []
    assert warnings_with(site, a=[EAST | RULES], b=[FREEZERS]) == []
    assert warnings_with(site, a=[EXCEPTION, EAST], b=[FREEZERS]) == []
    assert warnings_with(site, a=[EAST], b=[EXCEPTION, FREEZERS]) == []
    assert warnings_with(site, a=[EAST], b=[EXCEPTION | RULES]) == []  # `config check` reports that
