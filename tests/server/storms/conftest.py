import gc
import logging
from contextlib import closing

import pytest

from tests.server.storms.simulation import Site


@pytest.fixture(scope="session")
def certificate(authority):
    return authority.server("storms")


@pytest.fixture
def no_garbage_collection():
    gc.collect(0)  # from here on, the youngest generation has exactly the objects of this test
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def site(no_garbage_collection, tmp_path, certificate, monkeypatch, caplog):
    """A site that the test starts. No test may leave a slot, a waiting login, a reference cycle or a logged error."""
    with closing(Site(tmp_path, certificate, monkeypatch)) as site:
        yield site
        assert site.leftovers() == {}
        records = caplog.get_records("call") + caplog.records
        assert [record.getMessage() for record in records if record.levelno >= logging.ERROR] == []
