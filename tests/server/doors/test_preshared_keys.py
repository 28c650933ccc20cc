"""Like test_mqtt.py, for TLS-PSK, which needs Python 3.13. See ../README.md."""

import pytest

from tests.server.doors.logins import PresharedKey
from tests.server.doors.rounds import rounds_of
from tests.server.doors.trial import try_doors

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("site", "how", "pairs"), rounds_of({PresharedKey}), indirect=["site"])
def test_a_revocation_closes_every_door(site, how, pairs, accounts, request):
    try_doors(site, how, pairs, accounts, request)
