"""Short crash campaigns. `make crash` runs longer ones, with new seeds."""

import pytest

from tests.crash.campaign import run_campaign
from tests.harness.depth import FIRST_SEED, scaled

CYCLES = scaled(12)
SEED = FIRST_SEED + 1


@pytest.mark.slow
@pytest.mark.timeout(600 + 5 * CYCLES)
@pytest.mark.parametrize("kind", ["kill", "power-cut"])
def test_every_durability_mode_keeps_its_promise_over_crashes(kind: str) -> None:
    """SAFE loses no acknowledged message. BALANCED and FAST lose none outside their windows. No offset is reused."""
    campaign = run_campaign(kind, CYCLES, SEED)
    print(campaign.line())  # noqa: T201 - pytest shows it with a failure
    assert not campaign.faults, campaign.faults
    # The campaign proves nothing if no acknowledged message was ever at risk.
    assert campaign.checkers["safe"].result.acked > CYCLES
    assert campaign.history.in_blocks > 0
    assert campaign.commands.receipts.keys() >= campaign.commands.accepted != set()
    for mode in campaign.at_risk:
        assert campaign.checkers[mode].result.lost > 0, (
            f"no crash came between an acknowledgement and the sync for {mode}"
        )
