"""Generated sites behave after an import as on mosquitto. For more seeds, see `comparison`."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.importing.comparison import compare
from tests.importing.installation import needs_broker

pytestmark = pytest.mark.slow

SEEDS = (1, 10)  # with dynamic security and with an ACL file; both have a chain of two bridges


@needs_broker
def test_every_difference_is_one_that_the_import_has_printed(tmp_path_factory):
    folders = [tmp_path_factory.mktemp("site") for _ in SEEDS]
    with ThreadPoolExecutor() as pool:  # a site mostly waits for the bridges of mosquitto
        results = list(pool.map(compare, SEEDS, folders))
    assert [result.unexplained for result in results] == [[]] * len(SEEDS)
    assert all(result.deliveries > 20 for result in results)
