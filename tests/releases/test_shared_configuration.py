"""An earlier release reads the configuration that a broker stores, as long as the newer keys have their defaults."""

import subprocess

import yaml

from highway.config.last_run import LAST_GOOD
from tests.harness.broker_process import BrokerProcess
from tests.harness.http import ask
from tests.harness.issuer import Issuer
from tests.jetstream.server import NatsServer
from tests.releases.programs import release_of
from tests.releases.stored import storage_of

JOBS = {"topic": "jobs/#", "log": "jobs"}
WORKERS = {"topic": ["jobs/#"], "max_deliveries": 5}
STATION = {
    "time_field": "at",
    "time_zone": "+01:00",
    "fields": {"wind": {"add": 0, "circular": False, "signed": False}},
}
# The defaults are written out here. test_stored.py and test_rolling_upgrade.py omit the keys.
SETTINGS = {
    "defaults": {"durability": "SAFE", "min_qos": 0},
    "topics": [
        JOBS | {"min_qos": 0, "mailbox_qos": 0, "mailbox_full": "close"},
        {"topic": "plant/#", "log": "plant", **STATION},
    ],
    "groups": {"workers": WORKERS | {"ordered": False}},
}


def test_an_earlier_release_loads_the_last_good_configuration(tmp_path, release_with_groups):
    _, program = release_with_groups
    with Issuer() as issuer, BrokerProcess(tmp_path, auth=issuer.auth(), **SETTINGS) as broker:
        command = [*program, "config", "show", "-c", broker.data / LAST_GOOD]
        ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    shown = yaml.safe_load(ran.stdout)
    assert shown["topics"][0]["durability"] == "SAFE"
    assert shown["groups"] == {"workers": WORKERS}
    assert shown["auth"]["jwt"]["issuer"] == issuer.url


def test_a_node_of_an_earlier_release_adopts_the_shared_topic_entries(tmp_path, request, release_with_groups):
    version, program = release_with_groups
    nats = NatsServer()
    request.addfinalizer(nats.end)
    for name in "new", "old":
        (tmp_path / name).mkdir()
    new = BrokerProcess(tmp_path / "new", storage=storage_of(nats), **SETTINGS)
    old = BrokerProcess(tmp_path / "old", storage=storage_of(nats), topics=[JOBS])  # its file lacks the log `plant`
    old.program = program
    with new, old, old.client("sensor") as sensor:
        assert release_of(old) == version
        sensor.publish("plant/press", b"21")
        assert ask(old, "logs/plant/records?from=earliest")["topic"] == "plant/press"
    assert old.lines("ERROR") == []
