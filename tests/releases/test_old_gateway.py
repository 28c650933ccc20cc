"""Behind a real gateway of 0.5.0, a centre gives the alarms and pages that the manual predicts."""

import shutil
import subprocess
import sys

import pytest

from tests.alarms.live import LiveRun
from tests.harness.access import SiteBroker
from tests.harness.broker_process import ROOT, BrokerProcess
from tests.harness.depth import seeds

RELEASE = "acd46afa"


@pytest.fixture
def gateway(tmp_path):
    """A broker that runs the code of the release, with the dependencies of today."""
    archive = tmp_path / "release.zip"
    try:
        subprocess.run(["git", "archive", "-o", archive, RELEASE, "highway"], cwd=ROOT, check=True, capture_output=True)
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(f"needs git, and a clone that has the commit {RELEASE} (0.5.0)")
    directory = tmp_path / "gateway"
    shutil.unpack_archive(archive, directory)
    gateway = BrokerProcess(directory)
    gateway.program = [sys.executable, "-P", "-m", "highway"]  # -P keeps the working directory out of the path
    gateway.environment = {"PYTHONPATH": str(directory)}
    return gateway


@pytest.mark.parametrize("seed", seeds(1))
def test_a_centre_follows_the_model_over_edits_and_outages(tmp_path, gateway, seed):
    run = LiveRun(seed)
    centre = SiteBroker(tmp_path, topics=run.fleet.entries())
    topics = [{"from": topic_filter, "to": "%t"} for topic_filter in ("cold/#", "door/#")]
    gateway.write_config({"bridges": {"up": {"addresses": [f"127.0.0.1:{centre.port}"], "topics": topics}}})
    with centre, gateway:
        with gateway.client("operator") as operator:
            operator.subscribe(("$SYS/broker/version", 0))
            assert operator.message().payload == b"highway version 0.5.0"
        run.subscribe(centre)
        run.send(gateway, 50)
        run.compare(centre)

        centre.reload(topics=run.edit())
        run.compare(centre)
        centre.kill()
        run.send(gateway, 50)
        gateway.stop()
        centre.start()
        gateway.start()
        run.compare(centre)
        run.send(gateway, 50)
        run.compare(centre)
    assert sum(map(len, run.got.values())) > 10
