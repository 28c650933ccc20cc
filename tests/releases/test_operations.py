"""The data that `operations.py` has stored with each release opens whole."""

import pytest

from tests.releases import operations
from tests.releases.archives import is_thorough, name_of, opened
from tests.releases.recorded import RELEASES


@pytest.mark.sampled
@pytest.mark.parametrize("archive", sorted(RELEASES.glob("*/operations/*.tar.xz")), ids=name_of)
def test_rotations_alarms_on_values_and_notifications_of_a_release_go_on(archive, tmp_path):
    with opened(archive, tmp_path) as nats:
        operations.check(tmp_path, nats, is_thorough=is_thorough(archive))
