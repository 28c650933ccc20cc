"""The messages and sessions that a release stored open whole, and the last release opens what this version stores.

Each release has a folder here, which `record.py` has written.
"""

import re
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from highway.config.files.yaml_output import to_yaml
from highway.config.last_run import LAST_GOOD
from highway.config.sources import Source
from tests.harness import packets
from tests.harness.broker_process import PROGRAM, ROOT, wait_until
from tests.harness.commands import output_of
from tests.harness.raw_client import PUBREC
from tests.releases import stored
from tests.releases.archives import is_thorough, name_of, opened
from tests.releases.programs import LAST_RELEASE, release_of
from tests.releases.recorded import RELEASES
from tests.releases.stored import BULK, FIRST_RELEASE, MISSED, SESSIONS, Receivers, new_broker, publish_numbered

ARCHIVES = sorted(RELEASES.glob("*/*.tar.xz"))
KEPT_MESSAGES_WITH_MEMBERS = (FIRST_RELEASE, "0.1.0", "0.2.0", "0.3.0")

# Each section to which a release may add a key.
EVERY_SECTION = """
listeners: {local: {port: 1883, auth: {anonymous: true}}}
http: {port: 8080}
auth: {anonymous: true, acl: [{allow: publish, topic: "a/#"}]}
topics: [{topic: "a/#", log: a, history: 1d, fields: {t: {unit: C, alarm: {above: 1}}}}]
bridges: {up: {addresses: ["127.0.0.1:1884"], topics: [{from: "a/#"}]}}
sinks:
  web: {topics: ["a/#"], http: {url: "http://127.0.0.1:1/"}}
  parts: {topics: ["a/#"], unpack: {to: "b/{id}"}}
"""


def replayed(broker, topic_filter, count):
    with broker.client("replaying") as client:
        client.subscribe((f"$replay/earliest/{topic_filter}", 1))
        return [message.payload for message in client.messages(count)]


def check_sessions(broker, publisher, release, expected, *, is_cluster=False):
    prefixes = {"replay": r"\$replay/earliest/", "offsets": r"\$log/earliest/\d+/"}
    for name, (_, _, topic) in SESSIONS.items():
        with broker.client(name, clean=False) as client:
            assert client.session_present, name
            publisher.publish(topic, b"live")
            found = client.messages(len(expected) + 1)
            assert [message.payload for message in found] == [*expected, b"live"], name
            # The message of a member that leaves returns to its group, which sends it as a new one.
            has_returned = name == "member" and (is_cluster or release not in KEPT_MESSAGES_WITH_MEMBERS)
            resent = [] if has_returned else expected[:1]
            assert [message.payload for message in found if message.dup] == resent, name
            for message in found:
                assert re.fullmatch(prefixes.get(name, "") + topic, message.topic)
            client.ping()
            client.disconnect()


def check_messages(broker):
    assert replayed(broker, "a/bulk/#", len(BULK)) == [payload for _, payload in BULK]
    assert replayed(broker, "+/bulk/1", len(BULK[1::3])) == [payload for _, payload in BULK[1::3]]
    with broker.client("newcomer") as client:
        client.subscribe(("a/kept/#", 1))
        found = client.messages(2) + client.waiting_messages()
        assert sorted(message.payload for message in found) == [b"in the journal", b"in the snapshot"]


def check_duplicates(broker, publisher):
    publisher.send(packets.publish("a/unreleased", b"once", qos=2, packet_id=999, dup=True))
    publisher.expect(PUBREC)
    publisher.publish("a/unreleased", b"next")
    assert replayed(broker, "a/unreleased", 2) == [b"once", b"next"]
    publish_numbered(broker, "1234")
    assert replayed(broker, "a/numbered", 4) == [b"1", b"3", b"2", b"4"]


@pytest.mark.parametrize("archive", ARCHIVES, ids=name_of)
def test_what_a_release_stored_opens_whole(archive, tmp_path):
    release, receivers = archive.parent.name, Receivers(tmp_path / "central")
    with opened(archive, tmp_path) as nats, ExitStack() as stack:
        forwarding = {} if release == FIRST_RELEASE else receivers.settings
        if forwarding:
            stack.enter_context(receivers.running())
        broker = new_broker(tmp_path, nats, **forwarding)
        with broker, broker.client("publisher", clean=False) as publisher:
            check_messages(broker)
            check_duplicates(broker, publisher)
            check_sessions(broker, publisher, release, [b"in flight", *MISSED], is_cluster=nats is not None)
            if forwarding:
                publisher.publish("a/out", b"out-live")
                assert replayed(receivers.central, "site/a/out", 2) == [b"out-unsent", b"out-live"]
                wait_until(lambda: b"out-live" in receivers.sunk, timeout=30)
                assert receivers.sunk == [b"out-unsent", b"out-live"]
        if is_thorough(archive):  # what this version has added to the earlier files opens too
            with broker, broker.client("publisher") as publisher:
                check_messages(broker)
                check_sessions(broker, publisher, release, [])
    if nats is None:
        output_of("log", "verify", "--data-dir", broker.data)


def test_the_last_release_opens_a_directory_after_a_kill_and_can_be_upgraded_again(tmp_path, last_release):
    stored.write(tmp_path, PROGRAM)
    receivers = Receivers(tmp_path / "second central")
    broker = new_broker(tmp_path, None, **receivers.settings)
    broker.program = last_release
    with receivers.running():
        with broker, broker.client("publisher", clean=False) as publisher:
            assert release_of(broker) == LAST_RELEASE
            check_messages(broker)
            check_duplicates(broker, publisher)
            check_sessions(broker, publisher, LAST_RELEASE, [b"in flight", *MISSED])
            assert replayed(receivers.central, "site/a/out", 1) == [b"out-unsent"]
            wait_until(lambda: receivers.sunk == [b"out-unsent"])
        broker.program = PROGRAM
        with broker, broker.client("publisher") as publisher:
            check_messages(broker)
            check_sessions(broker, publisher, LAST_RELEASE, [])
    assert broker.lines("ERROR") == []
    output_of("log", "verify", "--data-dir", broker.data)


@pytest.mark.parametrize("name", ["config/highway.yaml", "config/gateway.yaml", ""])
def test_the_last_release_loads_the_copy_of_a_configuration_without_new_keys(tmp_path, last_release, name):
    if name:
        shutil.copytree((ROOT / name).parent, tmp_path / "config")
        file = tmp_path / "config" / Path(name).name
    else:
        file = tmp_path / "highway.yaml"
        file.write_text(EVERY_SECTION)
    settings = Source(file).load()
    copy = tmp_path / LAST_GOOD
    copy.write_text(to_yaml(settings))
    check = [*last_release, "config", "show", "-c", copy]
    ran = subprocess.run(check, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
