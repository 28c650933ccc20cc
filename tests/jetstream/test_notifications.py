"""Reminders, acknowledgements and mutes in a cluster whose alarms and sink run at different nodes."""

import json

from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.sinks.conftest import secret_file, web  # noqa: F401  a fixture

TOPICS = [{"topic": "cold/+", "log": "cold", "fields": {"value": {"alarm": {"above": 5}}}}]
FORWARDED = json.dumps({"state": "silent", "time_ms": 2, "last_ms": 1}).encode()


def reminded_by(request):
    text = json.loads(request.body)["message"]
    return {sensor for sensor in ("cold/a", "cold/b", "site7/pump") if sensor in text and "has been" in text}


def test_a_sink_obeys_what_other_nodes_are_told_also_after_it_has_moved(new_node, web, tmp_path):  # noqa: F811
    notify = {"urls": secret_file(tmp_path / "urls", f"json://{web.address}/"), "pause": "100ms", "remind": "1s"}
    sinks = {"phone": {"topics": ["$highway/alarms/#", "site7/$highway/alarms/#"], "notify": notify}}

    def wait_for_reminder(*sensors):
        """Wait for a further notification that has these sensors, and no other."""
        before = len(web.taken)
        wait_until(lambda: {*sensors} in map(reminded_by, web.taken[before:]))

    checking = new_node(topics=TOPICS).start()
    publish_all(checking.port, "cold/a", [b"9"])
    wait_until(lambda: ask(checking, "alarms")["total"])  # so this node is in charge of the alarms
    sending = new_node(topics=TOPICS, sinks=sinks).start()
    publish_all(checking.port, "cold/b", [b"9"])
    publish_all(checking.port, "site7/$highway/alarms/pump", [FORWARDED])
    wait_for_reminder("cold/a", "cold/b", "site7/pump")

    assert checking.run("alarms", "ack", "site7/#").code == 0
    assert checking.run("alarms", "mute", "cold/b", "--for", "1h").code == 0
    wait_for_reminder("cold/a")
    sending.stop()
    new_node(topics=TOPICS, sinks=sinks).start()
    wait_for_reminder("cold/a")
    assert checking.run("alarms", "unmute", "cold/b").code == 0
    wait_for_reminder("cold/a", "cold/b")
