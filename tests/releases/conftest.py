import pytest

from tests.releases.programs import LAST_RELEASE_COMMIT, program_of


@pytest.fixture(scope="session")
def last_release(tmp_path_factory):
    """The command of the last release. The tests share it, because compiling its modules takes a second."""
    return program_of(LAST_RELEASE_COMMIT, tmp_path_factory.mktemp("release"))
