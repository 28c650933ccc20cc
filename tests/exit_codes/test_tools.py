"""The commands that use the admin socket or a data directory."""

import pytest

from tests.exit_codes.rule import check_rule, combinations
from tests.exit_codes.table import TOOLS


@pytest.mark.sampled
@pytest.mark.parametrize(("program", "trouble"), list(combinations(TOOLS)))
def test_it_does_its_job_or_says_why_not(program, trouble, tmp_path):
    check_rule(program, trouble, tmp_path)
