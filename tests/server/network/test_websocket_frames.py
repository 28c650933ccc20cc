"""Cutting frames changes nothing that `websockets` reads or answers."""

import pytest

from tests.fuzz.websocket_frames import check_frames
from tests.harness.depth import seeds

pytestmark = pytest.mark.slow

STREAMS = 100


@pytest.mark.parametrize("seed", seeds(8))
def test_cut_frames_are_read_like_whole_ones(seed):
    close_codes = {check_frames(seed * STREAMS + number) for number in range(STREAMS)}
    assert close_codes >= {None, 1002}  # there were valid and invalid streams
