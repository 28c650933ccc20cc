"""A bridge and a sink are away for weeks, on a gateway with default limits."""

import pytest

from tests.bridge.gateway_absences import failure_of
from tests.harness.depth import seeds

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(18))
def test_default_limits_keep_what_a_bridge_or_sink_waits_for_and_nothing_else(seed):
    report = failure_of(seed)
    assert not report, f"{report}\n\nTo repeat it: make model KIND=gateway-absences SEED={seed} RUNS=1"
