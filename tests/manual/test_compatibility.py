"""The table of what was tested names tests that exist."""

import re

import pytest

from tests.harness.guides import ROOT, table_rows

REAL = ("the real one, on every change", "the real one, occasionally")
KINDS = (*REAL, "a mock or its documents", "never")


def faults_of(kind, tests):
    if kind not in KINDS:
        return [f"the kind must be one of {KINDS}"]
    paths = re.findall(r"`(tests(?:/[^`]*)?)`", tests)
    if kind in REAL and not paths:
        return ["it names no test folder or file"]
    return [f"{path} is gone" for path in paths if not has_source(ROOT / path)]


def has_source(path):
    """Git leaves a deleted folder behind if that has a `__pycache__`."""
    return path.is_file() or any(path.rglob("*.py"))


def test_each_row_has_a_known_kind_and_names_existing_tests():
    rows = table_rows((ROOT / "docs/compatibility.md").read_text("utf-8"), "platform or system")
    assert rows
    assert [(system, fault) for system, kind, tests in rows for fault in faults_of(kind, tests)] == []


@pytest.mark.parametrize(
    ("kind", "tests"),
    [
        ("sometimes", "`tests/bridge`"),
        (REAL[0], ""),
        (REAL[1], "`make packages`"),
        (REAL[0], "`tests/bridge`, `tests/absent`"),
        (REAL[1], "`tests/packages/check_absent.py`"),
    ],
)
def test_a_wrong_row_is_found(kind, tests):
    assert faults_of(kind, tests)
