"""A broker that dies of a signal fails its test, unless the test has sent that signal."""

import asyncio
import os
import resource
import signal
import subprocess
import sys

import psutil
import pytest

from tests.harness import deaths
from tests.harness.broker_process import ROOT, BrokerProcess, wait_until

CRASH = [sys.executable, "-c", "import os, resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); os.abort()"]
CARELESS = f"""
import subprocess
def test_careless():
    subprocess.run({CRASH})
"""


def signal_from_outside(process, number):
    """Send a signal that this process knows nothing of, and don't collect the exit code."""
    resource.prlimit(process.pid, resource.RLIMIT_CORE, (0, 0))
    subprocess.run(["sh", "-c", f"kill -{number:d} {process.pid}"], check=True)
    wait_until(lambda: psutil.Process(process.pid).status() == psutil.STATUS_ZOMBIE)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_forked", "number"), [(True, signal.SIGSEGV), (True, signal.SIGKILL), (False, signal.SIGBUS)]
)
def test_the_death_of_a_broker_is_found_before_anyone_waits_for_it(tmp_path, is_forked, number):
    broker = BrokerProcess(tmp_path)
    broker.fork_server = broker.fork_server if is_forked else None
    with broker:
        signal_from_outside(broker.process, number)
        [death] = deaths.take()
    assert f"died of {number.name}" in death
    assert deaths.take() == []


@pytest.mark.slow
def test_a_kill_does_not_hide_an_earlier_crash(tmp_path):
    broker = BrokerProcess(tmp_path).start()
    signal_from_outside(broker.process, signal.SIGSEGV)
    broker.kill()
    assert len(deaths.take()) == 1


@pytest.mark.slow
def test_a_signal_of_the_test_is_no_finding(tmp_path):
    with BrokerProcess(tmp_path) as broker:
        broker.restart()
        resource.prlimit(broker.process.pid, resource.RLIMIT_CORE, (0, 0))
        os.kill(broker.process.pid, signal.SIGABRT)
        assert broker.wait() == -signal.SIGABRT
    assert deaths.take() == []


async def run_with_asyncio(command):
    await (await asyncio.create_subprocess_exec(*command)).wait()


@pytest.mark.parametrize(
    "run",
    [
        subprocess.call,
        lambda command: subprocess.call(["sh", "-c", '"$@"; exit $?', "sh", *command]),
        lambda command: asyncio.run(run_with_asyncio(command)),
    ],
    ids=["subprocess", "shell", "asyncio"],
)
def test_the_crash_of_a_command_is_found(run):
    run(CRASH)
    [death] = deaths.take()
    assert "died of SIGABRT" in death


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        ["-m", "pytest", "--disable-plugin-autoload", "-pxdist", "-ptests.conftest", "test_a.py"],
        ["-c", "import tests.harness.broker_process, test_a; test_a.test_careless()"],
    ],
    ids=["test", "campaign"],
)
def test_a_run_fails_although_it_ignores_the_exit_code(tmp_path, words):
    (tmp_path / "test_a.py").write_text(CARELESS)
    options = {"cwd": tmp_path, "env": os.environ | {"PYTHONPATH": str(ROOT)}, "text": True}
    ran = subprocess.run([sys.executable, *words], check=False, capture_output=True, **options)
    assert ran.returncode == 1
    assert "died of SIGABRT, which the test didn't send" in ran.stdout + ran.stderr
