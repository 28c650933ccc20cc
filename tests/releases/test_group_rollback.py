"""An earlier release continues a named group after a rollback."""

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.jobs import SITE, change, losses, offsets, publish_jobs, shown, worker
from tests.releases.programs import release_of


def test_parked_jobs_skips_and_losses_survive_a_rollback(tmp_path, release_with_groups):
    version, program = release_with_groups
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
        broker.program = program
        assert release_of(broker.start()) == version
        assert offsets(shown(broker)["skipped"]) == [2]
        assert losses(broker) == ["Group $share/mailers/mail/# has lost 1 message"]
        with worker(broker) as later:
            assert [job.payload for job in later.messages(4)] == [b"0", b"1", b"3", b"4"]
    assert broker.lines("ERROR") == []
