"""The ledger of stored claims on the embedded engine, and the faults that it must find."""

import sys

import pytest

from highway.broker.logs.subscribers import FEW_READERS
from tests.harness.access import SiteBroker
from tests.harness.claim_ledger import USERS, ClaimLedger
from tests.harness.customers import ENTRY, auth_in
from tests.harness.depth import seeds

FAULTY_BROKER = """
import runpy
from highway.broker.access.authorisation import Permissions
from highway.broker.access.stored_claims import StoredClaims
{fault}
runpy.run_module("highway", run_name="__main__")
"""
STARTS_ARE_IGNORED = "Permissions.is_before_start = lambda *_: False"
A_REPEATED_VALUE_STARTS_AGAIN = """
adding = StoredClaims.adding
StoredClaims.adding = lambda claims, added, start_ms: adding(claims.without(added), added, start_ms)
"""


@pytest.mark.sampled
@pytest.mark.parametrize(("wide", "crowd"), [("refuse", 0), ("filter", 0), ("filter", FEW_READERS // len(USERS) + 1)])
@pytest.mark.parametrize("seed", seeds(2))
def test_apps_get_all_readings_of_their_devices_and_no_others(tmp_path, seed, wide, crowd):
    auth = auth_in(tmp_path, acl_wide_subscriptions=wide)
    with SiteBroker(tmp_path, auth=auth, topics=[ENTRY]) as broker:
        ClaimLedger([broker], auth, seed, crowd).run(steps=300, kills=3)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("fault", "kind"), [(STARTS_ARE_IGNORED, "leak"), (A_REPEATED_VALUE_STARTS_AGAIN, "loss")], ids=["leak", "loss"]
)
def test_the_ledger_finds_a_planted_fault(tmp_path, fault, kind):
    auth = auth_in(tmp_path)
    broker = SiteBroker(tmp_path, auth=auth, topics=[ENTRY])
    broker.program = [sys.executable, "-c", FAULTY_BROKER.format(fault=fault)]
    with broker, pytest.raises(AssertionError, match=f"^{kind}: "):
        ClaimLedger([broker], auth, seed=0).run(steps=300, kills=0)
