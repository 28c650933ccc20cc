"""Generated sites behave after an import as on mosquitto. For more seeds, see `comparison`."""

import pytest

from tests.importing.comparison import compare
from tests.importing.installation import needs_broker


@needs_broker
@pytest.mark.parametrize("seed", [2, 7])
def test_every_difference_is_one_that_the_import_has_printed(seed, tmp_path):
    result = compare(seed, tmp_path)
    assert result.unexplained == []
    assert result.deliveries > 20
