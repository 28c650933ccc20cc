"""The plugin of `make quick`. It skips a test that is about to start a process."""

import sys

import pytest

from tests.harness.broker_process import BrokerProcess

STARTS = {"subprocess.Popen", "os.fork", "os.posix_spawn", "os.system"}


def skip_at_start(event, _):
    if event in STARTS:
        pytest.skip("needs another process")


@pytest.fixture(scope="session", autouse=True)
def _no_processes(_fork_server):
    BrokerProcess.fork_server = None
    sys.addaudithook(skip_at_start)
