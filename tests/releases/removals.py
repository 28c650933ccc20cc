"""Find what the last release documented, this version lacks, and the upgrade guide doesn't announce."""

import re

from tests.releases.listing import without_detail


def name_of(line):
    """Return a line of the listing without its kind."""
    return line.partition(" ")[2]


def names_in(lines):
    return {name_of(form) for line in lines for form in (line, without_detail(line))}


def announced_in(guide):
    """Return the names in code font in the first column of the table under the guide's heading "Removed"."""
    section = guide.partition("\n## Removed\n")[2].partition("\n## ")[0]
    first_cells = re.findall(r"^\|([^|\n]*)\|", section, re.MULTILINE)
    return {name for cell in first_cells for name in re.findall(r"`([^`]+)`", cell)}


def unannounced(released, today, guide):
    """Return the lines of `released` that `today` lacks, unless the text `guide` announces their removal.

    A removed item covers its parts: a command its flags and output, a key the keys below it. The name of an item that
    still exists covers nothing.
    """
    removed = names_in(released) - names_in(today)
    announced = announced_in(guide) & removed

    def is_announced(line):
        return any(re.match(rf"{re.escape(name)}($|[ .:\[])", name_of(line)) for name in announced)

    return sorted(line for line in set(released) - today if not is_announced(line))
