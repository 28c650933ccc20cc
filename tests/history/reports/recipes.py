"""The `highway query` recipes of docs/queries.md, as printed."""

import re
import shlex

from tests.harness.broker_process import ROOT

GUIDE = (ROOT / "docs" / "queries.md").read_text("utf-8")


def recipe(phrase):
    """Return the statement and the `--topic` flag of the recipe that contains a phrase."""
    (command,) = [one for one in re.findall(r'(?m)^\$ highway query (--topic [^"]*"[^"]*")$', GUIDE) if phrase in one]
    words = shlex.split(command)
    return words[-1], *words[:2]


def daily_consumption(zone, day_start="00:00"):
    """Return the recipe for a meter, with the changes that the manual gives for another zone and for days from 06:00."""
    statement, *flags = recipe("as used")
    if day_start == "06:00":
        statement = statement.replace("time::date as day", re.search(r"`(.*interval 6 hour.*)`", GUIDE)[1])
    return statement.replace("Europe/Berlin", zone), *flags
