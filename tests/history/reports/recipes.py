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
