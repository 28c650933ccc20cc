"""After each revocation, no MQTT door is open to the visitor, although all were before. See ../README.md."""

import pytest

from tests.server.doors.entrances import log_in
from tests.server.doors.logins import LOGINS, FileSecret, StoredUserWithClaim
from tests.server.doors.revocations import recreate_file_user
from tests.server.doors.rounds import rounds_of
from tests.server.doors.trial import admit, try_doors

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize(("site", "how", "pairs"), rounds_of({*LOGINS, StoredUserWithClaim}), indirect=["site"])
def test_a_revocation_closes_every_door(site, how, pairs, accounts, request):
    try_doors(site, how, pairs, accounts, request)


@pytest.mark.parametrize("site", ["cluster"], indirect=True)
def test_the_first_node_that_sees_a_new_owner_acts_for_all_and_only_once(site, accounts):
    def has_session(node, credentials):
        client = log_in(visitor.dial(node), "phone", clean_start=False, session_expiry_interval=3600, **credentials)
        client.leave()
        return client.connack.session_present

    visitor = FileSecret(site, accounts)
    admit(site, accounts, [visitor])
    first, second = site.nodes
    assert not has_session(second, visitor.credentials)
    recreate_file_user(visitor)
    assert first.run("reload").code == 0
    assert not has_session(first, visitor.successor)
    assert second.run("reload").code == 0
    assert has_session(second, visitor.successor)
