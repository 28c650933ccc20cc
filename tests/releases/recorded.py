"""The recorded releases, and the listing of the last one."""

from pathlib import Path

RELEASES = Path(__file__).parent
COMMITS_FILE = RELEASES / "commits.txt"
LISTING = RELEASES / "listing.txt"


def lines_of(path):
    """Return the lines of a file without its comments."""
    text = path.read_text(encoding="utf-8")
    return [line for line in text.splitlines() if not line.startswith("#")]


COMMITS = dict(line.split() for line in lines_of(COMMITS_FILE))
