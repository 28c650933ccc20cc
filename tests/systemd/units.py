"""Read the settings of the shipped systemd units."""

import re

from tests.harness.broker_process import ROOT

UNITS = ROOT / "systemd"


def settings(name: str) -> list[tuple[str, str]]:
    """Return all (key, value) settings of a unit in order."""
    lines = (UNITS / name).read_text(encoding="utf-8").splitlines()
    return [tuple(line.split("=", 1)) for line in lines if re.match(r"[A-Z]\w*=", line)]  # type: ignore[misc]


def values(name: str, key: str) -> list[str]:
    return [value for found, value in settings(name) if found == key]
