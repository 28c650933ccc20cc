"""Behind a real gateway of 0.5.0, a centre gives the alarms and pages that the manual predicts."""

import pytest

from tests.alarms.live import LiveRun
from tests.harness.access import SiteBroker
from tests.harness.broker_process import BrokerProcess
from tests.harness.depth import seeds
from tests.releases.programs import program_of, release_of
from tests.releases.recorded import COMMITS

RELEASE = "0.5.0"


@pytest.fixture
def gateway(tmp_path):
    (tmp_path / "gateway").mkdir()
    gateway = BrokerProcess(tmp_path / "gateway")
    gateway.program = program_of(COMMITS[RELEASE], tmp_path)
    return gateway


@pytest.mark.parametrize("seed", seeds(1))
def test_a_centre_follows_the_model_over_edits_and_outages(tmp_path, gateway, seed):
    run = LiveRun(seed)
    centre = SiteBroker(tmp_path, topics=run.fleet.entries())
    topics = [{"from": topic_filter, "to": "%t"} for topic_filter in ("cold/#", "door/#")]
    gateway.write_config({"bridges": {"up": {"addresses": [f"127.0.0.1:{centre.port}"], "topics": topics}}})
    with centre, gateway:
        assert release_of(gateway) == RELEASE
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
