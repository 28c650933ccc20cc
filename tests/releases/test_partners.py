"""The data that `partners.py` has stored with each release opens whole."""

import pytest

from tests.harness.commands import output_of
from tests.harness.databases import Postgresql
from tests.harness.stored_state import unknown_keys
from tests.releases import partners
from tests.releases.archives import is_thorough, name_of, opened, unpack
from tests.releases.recorded import RELEASES

ARCHIVES = sorted(RELEASES.glob("*/partners/*.tar.xz"))


@pytest.fixture(scope="module")
def database():
    with Postgresql() as database:
        yield database


@pytest.mark.sampled
@pytest.mark.parametrize("archive", ARCHIVES, ids=name_of)
def test_bookmarks_commands_alarms_and_moved_topics_of_a_release_open_whole(archive, tmp_path):
    with opened(archive, tmp_path) as nats:
        partners.check(tmp_path, nats, is_thorough=is_thorough(archive))
    output_of("log", "verify", "--data-dir", tmp_path / "partner")
    assert unknown_keys(tmp_path / "partner") == []


@pytest.mark.sampled
@pytest.mark.parametrize("archive", ARCHIVES, ids=name_of)
def test_a_sink_continues_at_the_positions_that_a_release_wrote_to_postgresql(archive, tmp_path, database):
    database.query("DROP SCHEMA public CASCADE")
    database.query("CREATE SCHEMA public")
    with opened(archive, tmp_path) as nats:
        partners.check_sink(tmp_path, nats, database)


@pytest.mark.sampled
@pytest.mark.parametrize("archive", sorted(RELEASES.glob("*/partners/embedded.tar.xz")), ids=name_of)
def test_the_dates_and_the_doubt_of_the_runs_of_a_release_stay(archive, tmp_path):
    unpack(archive, tmp_path)
    partners.check_runs(tmp_path)
