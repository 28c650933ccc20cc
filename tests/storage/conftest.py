from __future__ import annotations

import pytest

from tests.storage.simulated_filesystem import SimulatedFileSystem

# Their failed assertions show the values, like those of a test file.
pytest.register_assert_rewrite(
    "tests.storage.crash_workload", "tests.storage.damaged_copies", "tests.storage.faulty_workload"
)


@pytest.fixture
def fs():
    return SimulatedFileSystem()
