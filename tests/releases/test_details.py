"""The data that `details.py` has stored with each release opens whole."""

import pytest

from tests.harness.commands import output_of
from tests.harness.stored_state import unknown_keys
from tests.releases import details
from tests.releases.archives import is_thorough, name_of, opened
from tests.releases.recorded import RELEASES
from tests.releases.stored import Receivers


@pytest.mark.sampled
@pytest.mark.parametrize("archive", sorted(RELEASES.glob("*/details/*.tar.xz")), ids=name_of)
def test_sessions_bans_devices_and_waiting_messages_of_a_release_open_whole(archive, tmp_path):
    with opened(archive, tmp_path) as nats:
        site = details.Site(tmp_path, Receivers(tmp_path / "central"), nats)
        details.check(site, is_thorough=is_thorough(archive))
    if not site.is_cluster:
        output_of("log", "verify", "--data-dir", site.broker.data)
        assert unknown_keys(site.broker.data) == []
