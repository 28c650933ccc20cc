"""`pause` and `resume` succeed with a warning while the change can't be stored, and it is stored on recovery."""

import errno
import json
import sys

import pytest

from highway.foundations.stored_keys import FORWARDING_POSITION
from highway.storage.checking.directory_view import look_at
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.journal_writes import failing_journals
from tests.jetstream.cluster import Cluster
from tests.jetstream.load import with_long_lease
from tests.server.health.running_site import Site

pytestmark = pytest.mark.slow

WARNING = "warning: the change is in effect, but a restart may undo it until it is stored: "


@pytest.mark.sampled
@pytest.mark.parametrize("verbs", [["pause"], ["resume"], ["pause", "resume"], ["resume", "pause"]])
def test_the_last_command_on_a_full_disk_is_stored_when_there_is_space(tmp_path, monkeypatch, verbs):
    monkeypatch.setattr("highway.storage.maintenance.full_disk._PROBE_S", 0.05)
    with Site(tmp_path, monkeypatch) as site:
        site.start(storage={})
        opposite = "resume" if verbs[0] == "pause" else "pause"
        assert highway("sink", opposite, "mail", "--data-dir", site.data) == (0, b"", "")
        with failing_journals(errno.ENOSPC):
            for verb in verbs:
                ran = highway("sink", verb, "mail", "--data-dir", site.data)
                assert (ran.code, ran.out) == (0, b"")
                assert ran.err.startswith(WARNING)
            assert highway("sink", "retry", "mail", "--data-dir", site.data).code == 1
        wait_until(lambda: site.core.storage.fault is None)
    stored = look_at(site.data).recovered.meta.get(FORWARDING_POSITION + b"mail")
    assert json.loads(stored)["is_paused"] is (verbs[-1] == "pause")


def state_at(node):
    return request(node.data / "admin.sock", "/api/v1/bridges/up").json().get("state")


def test_a_pause_without_a_quorum_warns_at_each_node_and_survives_a_later_failover(tmp_path):
    cluster = Cluster(tmp_path, sinks={"up": {"topics": ["in/#"], "unpack": {"each": "tags", "to": "out/{id}"}}})
    survivor, *lost = cluster.servers
    for node in cluster.nodes:
        node.environment = with_long_lease(tmp_path) | {"HIGHWAY__STORAGE__SERVERS": json.dumps([survivor.url])}
        node.program = [sys.executable, "-mhighway"]  # not forked, so that Python reads this environment
    with cluster:
        owner, other = cluster.nodes
        wait_until(lambda: state_at(other) == "connected")
        for server in lost:
            server.kill()
        for node, verb in (other, "pause"), (owner, "resume"), (owner, "pause"):
            ran = highway("sink", verb, "up", "--data-dir", node.data)
            assert ran.code == 0, ran.err
            assert ran.err.startswith(WARNING)
        for server in lost:
            server.start()
        cluster.wait_for_leaders()  # or the owner may fail to leave, and keep the sink until its long lease ends
        wait_until(lambda: request(owner.data / "admin.sock", "/readyz").status == 200, every=0.2)
        owner.stop()
        wait_until(lambda: state_at(other) == "paused", every=0.2)
