"""A small run of `user_fleet.py`."""

import pytest

from tests.crash.user_fleet import run


@pytest.mark.sampled
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_fleet_is_made_rotated_and_removed_despite_kills(tmp_path, nodes):
    assert run(tmp_path, 120, nodes)
