"""What the last release documented still exists, unless the upgrade guide announces its removal."""

import pytest

from tests.harness.broker_process import ROOT
from tests.releases.listing import documented, offered
from tests.releases.recorded import LISTING, lines_of
from tests.releases.removals import unannounced

GUIDE = ROOT / "docs" / "upgrading.md"
RELEASED = [
    "command highway log",
    "command highway log list",
    "flag highway log list --json: optional",
    "output highway log list --json .bytes: number",
    "command highway log listen",
    "key limits.max_packet",
    "key limits.max_packet_rate",
    "key logging.format: json",
    "key logging.format: text",
    "route GET /api/v1/bans: parameter kind",
]


@pytest.fixture(scope="module")
def today(tmp_path_factory):
    return offered(tmp_path_factory.mktemp("listing"))


def guide_with(*names):
    rows = "".join(f"| `{name}` | Do without. |\n" for name in names)
    return f"# Upgrading\n\n## Removed\n\n| removed | instead |\n|---|---|\n{rows}\n## Rollback\n"


def unannounced_without(text, guide):
    """Return the result for a version that has lost the lines of `RELEASED` that contain `text`."""
    return unannounced(RELEASED, {line for line in RELEASED if text not in line}, guide)


def test_everything_that_the_last_release_documented_is_offered_or_announced_as_removed(today):
    lines = unannounced(lines_of(LISTING), today, GUIDE.read_text("utf-8"))
    assert not lines, 'restore these, or add them to a section "Removed" of the upgrade guide:\n' + "\n".join(lines)


@pytest.mark.parametrize("kind", ["command", "flag", "key", "route", "field", "output", "metric", "python"])
def test_the_removal_of_a_real_item_fails_until_the_guide_names_it(today, kind):
    released = [line for line in lines_of(LISTING) if line in today]
    line = next(line for line in reversed(released) if line.startswith(f"{kind} "))
    name = line.removeprefix(f"{kind} ")
    rest = {other for other in today if name not in other}
    assert line in unannounced(released, rest, guide_with())
    assert line not in unannounced(released, rest, guide_with(name))


@pytest.mark.parametrize(
    ("removed", "name"),
    [
        ("highway log", "highway log"),
        ("--json", "highway log list --json"),
        (".bytes", "highway log list --json .bytes"),
        ("format: text", "logging.format: text"),
        ("logging.format", "logging.format"),
        ("bans", "GET /api/v1/bans"),
    ],
)
def test_a_removed_item_covers_its_parts(removed, name):
    assert unannounced_without(removed, guide_with()) != []
    assert unannounced_without(removed, guide_with(name)) == []


@pytest.mark.parametrize(
    ("removed", "name", "line"),
    [
        ("listen", "highway log", "command highway log listen"),
        ("format: text", "logging.format", "key logging.format: text"),
        ("max_packet", "limits.max_packet", "key limits.max_packet_rate"),
        ("bans", "GET", "route GET /api/v1/bans: parameter kind"),
    ],
    ids=["a command that remains", "a key that remains", "a similar key", "part of a name"],
)
def test_the_name_of_something_else_announces_no_removal(removed, name, line):
    assert unannounced_without(removed, guide_with(name)) == [line]


@pytest.mark.parametrize(
    "guide",
    [
        "# Upgrading\n\n| `highway log listen` | It is useful. |\n",
        guide_with() + "\n| `highway log listen` | It is useful. |\n",
        "# Upgrading\n\n## Removed\n\n| `highway listen` | Use `highway log listen`. |\n",
    ],
    ids=["without the section", "in a later section", "as a replacement"],
)
def test_a_mention_elsewhere_in_the_guide_announces_no_removal(guide):
    assert unannounced_without("listen", guide) == ["command highway log listen"]


def test_a_release_promises_only_the_output_that_its_manual_shows():
    shown, hidden = "output highway tail --json .offset", "output highway tail --json .internal"
    lines = {shown, f"{shown}: number", hidden, "key data_dir"}
    assert documented(lines, "Each line has an `offset`. The rest is internal.") == ["key data_dir", f"{shown}: number"]
