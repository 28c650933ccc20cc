"""A field's `bits` and `signed` select a part of a register or a status word."""

import json
import random
import re
import struct

import pytest
import yaml

from highway.config.sources import Source
from highway.descriptions import Description
from highway.errors import ConfigError
from highway.readings.decoding import FieldReader, units_of
from highway.readings.quality import BAD, FAULT, QualityReader
from tests.harness.depth import seeds
from tests.harness.guides import ROOT, section


def described(**keys):
    entry = {"topic": "a", "fields": {"part": {"path": "word", **keys}}}
    return Source(values={"topics": [entry]}, environ={}).load().file.topics[0].description()


def read(words, **keys):
    reader = QualityReader("part", described(**keys))
    contents = [{"word": word} for word in words]
    values = list(map(reader.read, contents))
    assert [BAD if value is FAULT else value for value in reader.read_all(contents)] == values
    return values


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize("form", ["<b", "<B", "<h", "<H", "<i", "<I", "<q"])
def test_whole_bytes_are_read_as_struct_reads_them(seed, form):
    rng = random.Random(seed)
    size = struct.calcsize(form)
    first = rng.randint(0, 8 - size)
    packed = [rng.randbytes(8) for _ in range(100)]
    words = [int.from_bytes(one, "little", signed=rng.random() < 0.5) for one in packed]
    found = read(words, bits=[8 * first, 8 * (first + size) - 1], signed=form.islower(), type="integer")
    assert found == [struct.unpack_from(form, one, first)[0] for one in packed]


def test_only_a_whole_number_has_bits():
    assert read([5, "5", 5.0, -1, 4], bits=0, type="boolean") == [True, True, True, True, False]
    assert read([1.5, True, "on", "0x01", "", None, [1]], bits=0, type="boolean") == [BAD] * 7


def test_bits_apply_before_scale_add_and_valid():
    assert read([65516, 32768], bits=[0, 15], signed=True, scale=0.1, add=1, valid=[-50, 50]) == [-1, BAD]


def test_the_examples_of_the_guide_give_their_results():
    guide = section((ROOT / "docs/payloads.md").read_text("utf-8"), "Read bits and signed registers")
    rows = re.findall(r"\| `(.+)` \| (\S+) \| (\S+) \|", guide)
    assert len(rows) == 4
    for keys, sent, result in rows:
        assert read([int(sent)], **yaml.safe_load(f"{{{keys}}}")) == [json.loads(result)]


def test_the_path_gives_the_whole_word_without_a_unit():
    description = described(bits=[2, 15], scale=0.1, unit="bar")
    assert FieldReader("word", description).find({"word": 1001}) == 1001
    assert units_of({"word": 1001}, description) == {"part": "bar"}


def test_bits_are_stored_beside_the_description():
    description = described(bits=0, signed=False)
    assert description.as_stored() == described().as_stored() | {"bits": {"part": [0, 0, False]}}
    assert Description.from_stored(json.loads(json.dumps(description.as_stored()))) == description
    assert Description.from_json(json.loads(json.dumps(description.as_json()))) == description


@pytest.mark.parametrize(
    ("first", "second", "remedy"),
    [
        ("signed: true", "bits: [15, 0]", r"lowest bit first: \[0, 15\]"),
        ("unit: K", "bits: 64", "from 0 to 63"),
        ("unit: K", "bits: [-1, 3]", "from 0 to 63"),
        ("unit: K", "bits: true", "from 0 to 63"),
        ("unit: K", "bits: 0-15", r"such as \[0, 15\]"),
        ("unit: K", "bits: [1, 2, 3]", "the lowest and the highest"),
        ("unit: K", "mask: 8", "did you mean .bits."),
        ("unit: K", "signed: true", "needs a range"),
        ("bits: 16", "signed: yes", "needs a range"),
        ("type: boolean", "bits: [3, 5]", "a field for each bit"),
    ],
)
def test_mistaken_bits_get_their_line_and_a_remedy(tmp_path, first, second, remedy):
    path = tmp_path / "c.yaml"
    path.write_text(f"topics:\n- topic: a\n  fields:\n    part:\n      {first}\n      {second}\n")
    with pytest.raises(ConfigError, match=rf"c\.yaml:6:.*{remedy}"):
        Source(path, environ={}).load()
