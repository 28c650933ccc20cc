"""Small mappings behave like a dict, whatever their form."""

import pytest
from hypothesis import given, strategies as st

from highway.broker.small_mappings import NO_ITEMS, with_item, without


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 2), st.none() | st.integers())))
def test_changes_give_the_items_of_a_dict_in_its_order(changes):
    mapping, expected = NO_ITEMS, {}
    for key, value in changes:
        if value is None:
            mapping = without(mapping, key)
            expected.pop(key, None)
        else:
            mapping = with_item(mapping, key, value)
            expected[key] = value
        assert list(mapping.items()) == list(expected.items())
        assert (list(mapping), list(mapping.values()), len(mapping)) == (
            list(expected),
            list(expected.values()),
            len(expected),
        )
        assert [(mapping.get(one), one in mapping) for one in range(3)] == [
            (expected.get(one), one in expected) for one in range(3)
        ]
        assert {0, 1} - mapping.keys() == {0, 1} - expected.keys()


def test_the_shared_empty_dict_takes_no_item():
    with pytest.raises(TypeError):
        NO_ITEMS[1] = 1
    with pytest.raises(TypeError):
        NO_ITEMS.setdefault(1, 1)
    assert not NO_ITEMS
