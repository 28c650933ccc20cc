"""The code and the README's table must name every normative statement of both specifications."""

import json
import re
from pathlib import Path

import pytest

import highway

SOURCE = Path(highway.__file__).parent
README = SOURCE / "mqtt" / "README.md"
STATEMENT_IDS = Path(__file__).parents[1] / "conformance" / "statement_ids.json"
VERSIONS = ("3.1.1", "5.0")
# A version applies to all following ids that are separated only by commas: `5.0 [MQTT-1.5.4-1], [MQTT-1.5.4-2]`.
# An id without a version applies to both.
GROUP = re.compile(r"(?:(3\.1\.1|5\.0) )?(\[MQTT-[\d.-]+\](?:, *\[MQTT-[\d.-]+\])*)")
STATEMENT = re.compile(r"MQTT-[\d.-]*\d")
ROW = re.compile(r"^\| (MQTT-[\d.-]+) \| (3\.1\.1|5\.0|both) \| ([^|]+) \| ([^|]+) \|$", re.MULTILINE)
# The notes of statements that the code doesn't enforce begin with one of these.
REASONS = ("the client's duty", "does not arise")


def versions(mark: str) -> tuple[str, ...]:
    return VERSIONS if mark in ("", "both") else (mark,)


def claims_of_the_code() -> set[tuple[str, str, str]]:
    """Return (file, statement, version) for every id in the code."""
    found = set()
    for path in SOURCE.rglob("*.py"):
        text = re.sub(r"\s*\n\s*#?\s*", " ", path.read_text())
        file = path.relative_to(SOURCE).as_posix()
        for mark, group in GROUP.findall(text):
            found |= {(file, one, version) for one in STATEMENT.findall(group) for version in versions(mark)}
    return found


def rows() -> list[tuple[str, str, list[str], str]]:
    """Return (statement, version or both, files, note) for every row of the table."""
    return [
        (statement, mark, re.findall(r"`([^`]+)`", where), note)
        for statement, mark, where, note in ROW.findall(README.read_text())
    ]


def statement_ids() -> set[tuple[str, str]]:
    """Return every (statement, version) of the specifications."""
    listed = json.loads(STATEMENT_IDS.read_text())
    return {(statement, version) for version in VERSIONS for statement in listed[version]}


@pytest.mark.slow
def test_the_table_and_the_code_agree():
    table = {(file, one, version) for one, mark, files, _ in rows() for file in files for version in versions(mark)}
    code = claims_of_the_code()
    assert sorted(code - table) == [], "add these to the table of highway/mqtt/README.md"
    assert sorted(table - code) == [], "these files don't contain the id"


def test_every_statement_is_in_the_table():
    known = {(statement, version) for statement, mark, _, _ in rows() for version in versions(mark)}
    assert sorted(statement_ids() - known) == [], "missing in the table"
    assert sorted(known - statement_ids()) == [], "missing in the specifications"


def test_a_statement_that_is_not_in_the_code_has_a_reason():
    for statement, _, files, note in rows():
        assert bool(files) is not note.startswith(REASONS), f"{statement}: {note}"


@pytest.mark.slow
def test_every_id_in_the_code_has_the_usual_form():
    """Otherwise the comparison would miss it."""
    for path in SOURCE.rglob("*.py"):
        text = path.read_text()
        assert len(STATEMENT.findall(text)) == len(re.findall(r"\[MQTT-[\d.-]+\]", text)), path


def test_rows_are_sorted_and_unique():
    def key(row):
        return [int(number) for number in re.findall(r"\d+", row[0])], row[1]

    found = rows()
    assert found == sorted(found, key=key)
    claimed = [(statement, version) for statement, mark, _, _ in found for version in versions(mark)]
    assert len(set(claimed)) == len(claimed)
