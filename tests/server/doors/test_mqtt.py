"""After each revocation, no MQTT door is open to the visitor, although all were before. See ../README.md."""

import pytest

from tests.server.doors.logins import LOGINS, StoredUserWithClaim
from tests.server.doors.rounds import rounds_of
from tests.server.doors.trial import try_doors

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize(("site", "how", "pairs"), rounds_of({*LOGINS, StoredUserWithClaim}), indirect=["site"])
def test_a_revocation_closes_every_door(site, how, pairs, accounts, request):
    try_doors(site, how, pairs, accounts, request)
