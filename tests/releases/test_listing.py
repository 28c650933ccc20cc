"""The configuration keys, flags, routes, fields, metrics and exported names of each release still exist."""

import re
from collections import Counter

import pytest

from tests.harness.broker_process import PROGRAM, ROOT
from tests.harness.commands import output_of
from tests.releases.declared import declared, exported_names
from tests.releases.record import write_additions
from tests.releases.recorded import COMMITS, RELEASES, added_by, lines_of, released
from tests.releases.served import served

pytestmark = pytest.mark.smoke

LISTS = ("listing.txt", "signatures.txt")


def test_everything_that_a_release_offered_is_still_offered(tmp_path):
    today = declared() | served(tmp_path, PROGRAM, output_of)
    lines = [f"{release}: {line}" for release in COMMITS for line in sorted(added_by(release, "listing.txt") - today)]
    assert not lines, "\n".join(lines)


def test_the_core_exports_no_new_name_that_no_guide_uses():
    new = set(exported_names()) - released("listing.txt", until="0.4.0")
    names = re.findall(r"^name highway\.(?:broker|storage|jetstream)\.(\w+)$", "\n".join(new), re.MULTILINE)
    guides = "\n".join(page.read_text(encoding="utf-8") for page in (ROOT / "README.md", *ROOT.glob("docs/*.md")))
    assert set(names) - set(re.findall(r"\w+", guides)) == set()


def test_each_release_has_a_commit_and_a_listing():
    assert {path.parent.name for path in RELEASES.glob("*/listing.txt")} == set(COMMITS)


@pytest.mark.parametrize("name", LISTS)
def test_no_release_repeats_a_line_of_another(name):
    counts = Counter(line for release in COMMITS for line in added_by(release, name))
    assert [line for line, count in counts.items() if count > 1] == []


@pytest.mark.parametrize("name", LISTS)
def test_a_new_release_records_only_its_additions(tmp_path, name):
    earlier = [*lines_of(RELEASES / "0.2.0" / name), *lines_of(RELEASES / "0.9.0" / name)]
    write_additions(tmp_path / name, ["new too", *earlier, "new"])
    assert (tmp_path / name).read_text() == "new\nnew too\n"


def test_a_withdrawn_name_is_recorded_if_a_new_release_exports_it_again(tmp_path):
    write_additions(tmp_path / "listing.txt", ["name highway.mqtt.AuthPacket"])
    assert lines_of(tmp_path / "listing.txt") == ["name highway.mqtt.AuthPacket"]
