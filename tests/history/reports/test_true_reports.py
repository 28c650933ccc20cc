"""Reports equal a plain calculation from the true series. `make model KIND=reports` tries fresh seeds."""

import asyncio

import pytest

from tests.harness.depth import seeds
from tests.history.reports.runs import run

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(9))
def test_the_api_the_recipes_and_the_history_report_the_truth(seed, tmp_path):
    asyncio.run(run(seed, tmp_path))
