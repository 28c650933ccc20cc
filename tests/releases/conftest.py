import pytest

from tests.releases.programs import LAST_RELEASE, program_of
from tests.releases.recorded import COMMITS


@pytest.fixture(scope="session")
def released(request, tmp_path_factory):
    """A function that returns the command of a release. All workers share its files, which take seconds to compile."""
    folder = tmp_path_factory.getbasetemp()
    if hasattr(request.config, "workerinput"):
        folder = folder.parent
    return lambda release: program_of(COMMITS[release], folder)


@pytest.fixture(scope="session")
def last_release(released):
    return released(LAST_RELEASE)
