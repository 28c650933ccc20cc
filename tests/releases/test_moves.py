"""Data that release 0.12.0 has moved or backed up is not mistaken for its original."""

import asyncio
import subprocess

import pytest

from highway.clock import SystemClock
from highway.config import Source
from highway.server.engines import close_storage, open_engine
from highway.tasks import Tasks
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import output_of
from tests.jetstream.customers import SETTINGS, Customers
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer

pytestmark = pytest.mark.slow


@pytest.fixture
def new_site(request, tmp_path_factory):
    def new_site(*, is_cluster):
        storage = {}
        if is_cluster:
            server = NatsServer()
            request.addfinalizer(server.end)
            storage = storage_of(server)
        broker = BrokerProcess(tmp_path_factory.mktemp("site"), storage=storage, **SETTINGS)
        request.addfinalizer(lambda: broker.process and broker.kill())
        return broker

    return new_site


def identity_of(broker):
    """Return the name of the data and that of its first generation."""

    async def read():
        clock, settings = SystemClock(), Source(broker.config).load()
        storage, *names = await open_engine(settings, asyncio.get_running_loop(), clock, Tasks(clock))
        await close_storage(storage)
        return names

    return asyncio.run(read())


@pytest.mark.weekly
def test_a_copy_by_0_12_0_never_takes_up_an_earlier_identity(new_site, released, tmp_path):
    def run_0_12_0(*words):
        subprocess.run([*released("0.12.0"), *words], check=True, capture_output=True)

    first, single, second, third = (new_site(is_cluster=number != 1) for number in range(4))
    Customers(first.start(), tmp_path)
    original = identity_of(first)
    output_of("migrate", "--from", first.config, "--to", single.config)
    assert identity_of(single) == original

    run_0_12_0("migrate", "--from", single.config, "--to", second.config)
    run_0_12_0("backup", "create", tmp_path / "backup", "-c", second.config)
    output_of("backup", "restore", tmp_path / "backup", "-c", third.config)

    assert {*identity_of(second), *identity_of(third)}.isdisjoint(original)
