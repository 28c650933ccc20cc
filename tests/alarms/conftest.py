"""The site of the alarm tests."""

import asyncio

import pytest

from tests.alarms.cold_store import Site


@pytest.fixture
def site(tmp_path):
    with asyncio.Runner() as runner:
        yield Site(tmp_path, runner)
