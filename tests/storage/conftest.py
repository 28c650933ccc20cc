import pytest

from tests.storage.simulated_filesystem import SimulatedFileSystem


@pytest.fixture
def fs():
    return SimulatedFileSystem()
