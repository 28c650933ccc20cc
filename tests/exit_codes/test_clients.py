"""The commands that are MQTT clients. Each part of the table has its own file, because a file runs in one process."""

import pytest

from tests.exit_codes.rule import check_rule, combinations
from tests.exit_codes.table import CLIENTS


@pytest.mark.sampled
@pytest.mark.parametrize(("program", "trouble"), list(combinations(CLIENTS)))
def test_it_does_its_job_or_says_why_not(program, trouble, tmp_path):
    check_rule(program, trouble, tmp_path)
