"""Bans while the disk is full."""

from highway.errors import DiskFullError
from tests.broker.harness import BrokerHarness


def test_a_ban_on_a_full_disk_applies_at_once_and_is_stored_later(tmp_path):
    harness = BrokerHarness(tmp_path)
    for name in ("flood", "other"):
        harness.connect(name)
    admission = harness.broker.admission
    harness.storage._committer.refuse(DiskFullError("full"))
    admission.bans.add("client", "flood", "", 0)
    admission.disconnect_banned()
    assert list(harness.broker.clients) == ["other"]
    harness.storage._committer.resume()
    harness.advance(5.0)
    harness.kill()
    assert [ban["name"] for ban in harness.broker.admission.bans] == ["flood"]
