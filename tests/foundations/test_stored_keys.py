"""The table of stored keys is complete. `tests/releases` also checks it after today's broker has used their data."""

import re
from itertools import permutations

import pytest

from highway.foundations.stored_keys import TABLE, describe
from tests.harness.broker_process import ROOT
from tests.harness.stored_state import unknown_keys
from tests.releases.archives import unpack
from tests.releases.recorded import RELEASES

ARCHIVES = sorted(RELEASES.rglob("embedded.tar.xz"))
# Such as b"s/", b"V/p\0", b"%b/%b\0" and f"s/{name}".encode().
LITERAL_PREFIX = re.compile(r'\bb"(?:[A-Za-z]/|%b/%b\\0)|"[A-Za-z]/[^"]*"\.encode\(')


def test_no_prefix_begins_another():
    assert [(one, other) for one, other in permutations(TABLE, 2) if one.prefix.startswith(other.prefix)] == []


def test_prefixes_have_the_two_bytes_by_which_the_engines_group_keys():
    others = {kind.prefix for kind in TABLE if not re.fullmatch(rb"[A-Za-z0-9]/", kind.prefix)}
    assert others == {b"\0refused/", b"\0repair", b"\0block"}


@pytest.mark.slow
def test_every_module_takes_its_prefixes_from_the_table():
    modules = (ROOT / "highway").rglob("*.py")
    with_literals = [path for path in modules if LITERAL_PREFIX.search(path.read_text("utf-8"))]
    assert with_literals == [ROOT / "highway/foundations/stored_keys.py"]


@pytest.mark.slow
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: str(path.parent.relative_to(RELEASES)))
def test_the_table_has_every_key_that_a_release_stored(archive, tmp_path):
    unpack(archive, tmp_path)
    directories = [path.parent for path in tmp_path.glob("*/FORMAT")]
    assert directories
    assert [key for directory in directories for key in unknown_keys(directory)] == []


@pytest.mark.parametrize(
    ("key", "words"),
    [
        (b"r/home/temp", "retained message of home/temp"),
        (b"p/gw\0log\0#", "position of gw in log log"),
        (b"u/gw\0home/#", "subscription of gw to home/#"),
        (b"q/gw\0\0\7", "QoS 2 packet id of gw"),
        (b"b/up", "position of bridge or sink up"),
        (b"b/up\0log\0\0\0\0\0\0\0\0\xff", "position of bridge or sink up"),
        (b"\0refused/plant", "note of damage in log plant"),
        (b"?/other", "unknown key"),
    ],
)
def test_a_key_is_described_in_words(key, words):
    assert describe(key) == words
