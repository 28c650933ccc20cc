"""The recorded releases, and their lists.

A release's `listing.txt` and `signatures.txt` have only the lines that no earlier release has. A changed signature is
a new line, so each released form stays in the lists.
"""

from pathlib import Path

RELEASES = Path(__file__).parent
COMMITS_FILE = RELEASES / "commits.txt"


def lines_of(path):
    """Return the lines of a file without its comments. A missing file has no lines."""
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    return [line for line in text.splitlines() if not line.startswith("#")]


COMMITS = dict(line.split() for line in lines_of(COMMITS_FILE))


def added_by(release, name):
    """Return the lines that a release has added to the list `name`, except the withdrawn ones."""
    return set(lines_of(RELEASES / release / name)) - set(lines_of(RELEASES / release / "withdrawn.txt"))


def released(name, *, until=None):
    """Return the whole list `name`: the lines of all releases, or of those up to and including `until`."""
    releases = list(COMMITS)
    if until is not None:
        releases = releases[: releases.index(until) + 1]
    return {line for release in releases for line in added_by(release, name)}
