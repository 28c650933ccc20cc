"""Looking up many fields at once finds what looking up each finds, at a cost that doesn't multiply."""

import random

import pytest

from highway.readings import decoding, senml
from highway.readings.block_encoding import encode_block
from highway.readings.blocks import Block
from highway.readings.decoding import BARE_OR_VALUE, FirstOf, value_at, values_at_each
from tests.harness.depth import seeds

KEYS = ["a", "b", "0", "1", "01", "v", "value", "", "a.b", "a.0", "0.v", "a.b.a", "b."]


def random_content(rng, depth=3):
    kind = rng.choice(["scalar", "object", "object", "list", "pack"]) if depth else "scalar"
    if kind == "object":
        return {key: random_content(rng, depth - 1) for key in rng.sample(KEYS, rng.randint(0, 5))}
    if kind == "list":
        return [random_content(rng, depth - 1) for _ in range(rng.randint(0, 3))]
    if kind == "pack":
        return [{"bn": rng.choice(["", "a."]), "n": key, "v": rng.randint(0, 99)} for key in rng.sample(KEYS, 3)]
    return rng.choice([None, "text", rng.randint(0, 999), rng.randint(0, 999)])


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4))
def test_each_field_has_the_values_of_a_single_lookup(seed):
    rng = random.Random(seed)
    contents = [random_content(rng) for _ in range(60)]
    paths = [tuple(".".join(rng.choices(KEYS, k=rng.randint(1, 3))).split(".")) for _ in range(100)]
    paths += [(), BARE_OR_VALUE, FirstOf((("a", "b"), ("b",)))]
    assert values_at_each(contents, paths) == {path: [value_at(one, path) for one in contents] for path in paths}
    block = Block(encode_block(range(1, len(contents) + 1), contents))
    assert block.values_of_each(paths) == [block.values(path) for path in paths]


def test_the_keys_of_one_message_are_not_looked_up_in_all_others(monkeypatch):
    lookups = []
    monkeypatch.setattr(decoding, "value_at", lambda *given: lookups.append(given) or value_at(*given))
    contents = [{"data": {"t": 1}}] * 100 + [{"data": {f"k{number}": number for number in range(500)}}]
    found = values_at_each(contents, [("data", f"k{number}") for number in range(500)])
    assert (found["data", "k7"], lookups) == ([None] * 100 + [7], [])


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_senml_pack_is_resolved_once_for_all_its_fields(monkeypatch, is_stored):
    contents = [[{"n": str(number), "v": -number} for number in range(50)]]
    paths = [(str(number),) for number in range(50)]
    block = Block(encode_block([1], contents))
    resolved, resolve = [], senml._resolve
    monkeypatch.setattr(senml, "_resolve", lambda pack: resolved.append(pack) or resolve(pack))
    found = block.values_of_each(paths) if is_stored else list(values_at_each(contents, paths).values())
    assert (found, len(resolved)) == ([[-number] for number in range(50)], 1)
