"""The last release continues a named group, and reads the configuration that this version stores."""

import subprocess

import yaml

from highway.config.last_run import LAST_GOOD
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import ask
from tests.harness.issuer import Issuer
from tests.harness.jobs import SITE, change, losses, offsets, publish_jobs, shown, worker
from tests.jetstream.server import NatsServer
from tests.releases.programs import LAST_RELEASE, release_of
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


def test_the_last_release_loads_the_last_good_configuration(tmp_path, last_release):
    with Issuer() as issuer, BrokerProcess(tmp_path, auth=issuer.auth(), **SETTINGS) as broker:
        command = [*last_release, "config", "show", "-c", broker.data / LAST_GOOD]
        ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    loaded = yaml.safe_load(ran.stdout)
    assert loaded["topics"][0]["durability"] == "SAFE"
    assert loaded["groups"] == {"workers": WORKERS}
    assert loaded["auth"]["jwt"]["issuer"] == issuer.url


def test_a_node_of_the_last_release_adopts_the_shared_topic_entries(tmp_path, request, last_release):
    nats = NatsServer()
    request.addfinalizer(nats.end)
    for name in "new", "old":
        (tmp_path / name).mkdir()
    new = BrokerProcess(tmp_path / "new", storage=storage_of(nats), **SETTINGS)
    old = BrokerProcess(tmp_path / "old", storage=storage_of(nats), topics=[JOBS])  # its file lacks the log `plant`
    old.program = last_release
    with new, old, old.client("sensor") as sensor:
        assert release_of(old) == LAST_RELEASE
        sensor.publish("plant/press", b"21")
        assert ask(old, "logs/plant/records?from=earliest")["topic"] == "plant/press"
    assert old.lines("ERROR") == []


def test_parked_jobs_skips_and_losses_survive_a_rollback(tmp_path, last_release):
    topics = [*SITE["topics"], {"topic": "mail/#", "log": "mail", "retention": "1s"}]
    groups = {"workers": {"topic": "jobs/#", "ordered": True}, "mailers": {"topic": "mail/#"}}
    with BrokerProcess(tmp_path, topics=topics, groups=groups) as broker, worker(broker) as pod:
        publish_jobs(broker, 1, "mail/out")
        wait_until(lambda: losses(broker))
        publish_jobs(broker, 5)
        pod.message()
        assert change(broker, "skip?offset=2").status == 200  # this also waits until the position is stored
        assert shown(broker)["waiting_for_topic"] == 3
        broker.kill()

        broker.write_config({"topics": topics, "groups": groups | SITE["groups"]})
        broker.program = last_release
        assert release_of(broker.start()) == LAST_RELEASE
        assert offsets(shown(broker)["skipped"]) == [2]
        assert losses(broker) == ["Group $share/mailers/mail/# has lost 1 message"]
        with worker(broker) as later:
            assert [job.payload for job in later.messages(4)] == [b"0", b"1", b"3", b"4"]
    assert broker.lines("ERROR") == []
