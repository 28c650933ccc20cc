import pytest

from tests.releases.programs import LAST_RELEASE, LAST_RELEASE_COMMIT, program_of
from tests.releases.recorded import COMMITS


@pytest.fixture(scope="session")
def last_release(tmp_path_factory):
    """The command of the last release. The tests share it, because compiling its modules takes a second."""
    return program_of(LAST_RELEASE_COMMIT, tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="session")
def release_0_14_0(tmp_path_factory):
    """The command of the newest release without `mailbox_qos` and `mailbox_full`. It has today's format."""
    return program_of(COMMITS["0.14.0"], tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="session")
def release_0_13_0(tmp_path_factory):
    """The command of the newest release without mailboxes and `http.tls`. It has today's format."""
    return program_of(COMMITS["0.13.0"], tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="session")
def release_0_12_0(tmp_path_factory):
    """The command of the newest release without stored claims, `bits` and a cluster's format 9."""
    return program_of(COMMITS["0.12.0"], tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="session")
def release_0_11_0(tmp_path_factory):
    """The command of the newest release without `send_interval`, `add` and `circular`. It has today's format."""
    return program_of(COMMITS["0.11.0"], tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="session")
def release_0_10_0(tmp_path_factory):
    """The command of the newest release without `min_qos` and ordered groups. It has today's format."""
    return program_of(COMMITS["0.10.0"], tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="session")
def release_0_9_0(tmp_path_factory):
    """The command of the newest release without named groups, tokens and connection events. It has today's format."""
    return program_of(COMMITS["0.9.0"], tmp_path_factory.mktemp("release"))


@pytest.fixture(params=["0.10.0", LAST_RELEASE])
def release_with_groups(request):
    """The version number and the command of the first and of the last release that has named groups and tokens."""
    fixture = "last_release" if request.param == LAST_RELEASE else "release_0_10_0"
    return request.param, request.getfixturevalue(fixture)
