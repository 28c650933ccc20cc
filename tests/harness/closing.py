"""Import this fixture into the conftest.py of a folder whose tests share no raw client."""

from collections.abc import Iterator

import pytest

from tests.harness.raw_client import close_all


@pytest.fixture(autouse=True)
def _clients_are_closed() -> Iterator[None]:
    yield
    close_all()
