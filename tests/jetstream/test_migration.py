"""`highway migrate` from a data directory to a real nats-server, and back."""

import json
from contextlib import closing
from itertools import product

import pytest
import yaml

from highway.cli import main
from highway.clock import SystemClock
from highway.config import Source
from highway.errors import StorageError
from highway.history.progress import lost_between
from highway.importing.migration.checks import check_settings
from highway.importing.migration.verification import compare
from highway.storage import Durability, LogSettings, Storage
from highway.storage.checking.directory_view import look_at
from highway.storage.checking.stored_records import iterate_records
from highway.storage.disk.filesystem import FileSystem
from highway.storage.segment.records import batch_of
from tests.cli.data_directory import NoTimers, flip
from tests.erasure.traces import no_progress
from tests.harness import packets
from tests.harness.broker_process import ROOT, BrokerProcess
from tests.harness.commands import highway
from tests.harness.killed_command import is_killed_at
from tests.harness.log_reader import read_log
from tests.harness.raw_client import close_all
from tests.jetstream.harness import JetStreamHarness
from tests.jetstream.ordered_work import GROUP, OrderLedger
from tests.jetstream.server import NatsServer

EXAMPLES = [
    path
    for path in sorted([*ROOT.glob("config/*.yaml"), *ROOT.glob("examples/*/*.yaml")])
    if "\ntopics:" in path.read_text()
]
COUNT = 6000
LOGS = [
    LogSettings(name, Durability.SAFE, segment_bytes=10_000, flush_bytes=5000, compression="none")
    for name in ("a", "b")
]

MOMENTS = [
    "importing.migration.moves.copy_logs@1",
    "storage.segment.records.encode_record@1500",
    "storage.segment.records.encode_record@5500",  # in the second log
    "importing.migration.state.put@3",
    "importing.migration.moves.compare@1",
    "importing.migration.moves._mark@2",
]


@pytest.fixture
def server():
    server = NatsServer(sync_interval="2m")
    yield server
    close_all()
    server.end()


def broker(directory, server=None, **settings):
    """Return a broker that isn't running, with a data directory of its own or on a server."""
    directory.mkdir()
    if server is not None:
        settings["storage"] = {"engine": "jetstream", "servers": [server.url], "replicas": 1}
    return BrokerProcess(directory, limits={"will_grace": "100ms"}, **settings)


def migrate(old, new):
    return highway("migrate", "--from", old.config, "--to", new.config)


def assert_refused(old, new, code, why):
    refused = migrate(old, new)
    assert refused.code == code
    assert why in refused.err


def fill(directory, logs=LOGS):
    """Store messages in two logs, which begin at about offset 1000, and retained messages. One log ends with a gap."""
    storage = Storage.open(directory, logs, scheduler=NoTimers(), clock=SystemClock(), threads=False)
    for log in storage.logs.values():
        for base in range(0, COUNT, 500):
            payloads = [b"%s %d" % (log.name.encode(), base + number) for number in range(500)]
            log.append([b"t/%d" % (base % 3)] * 500, [1, 5] * 250, [b"", b"\x01\x01"] * 250, payloads)
            storage.settle()
        storage.put([(b"r/%s/%d" % (log.name.encode(), number), bytes(2000)) for number in range(300)])
        storage.trim(log.name, 1000, lambda _: None)
        storage.settle()
        assert log.log_start_offset >= 500
    log.skip_to(COUNT + 10)
    storage.settle()
    storage.close()


def stored(directory):
    """Return the records of each log in a data directory that has any, and the retained messages."""
    view = look_at(directory)
    logs = {name: list(iterate_records(log, 0, None, pytest.fail)) for name, log in view.logs.items()}
    logs = {name: records for name, records in logs.items() if records}
    return logs, {key: value for key, value in view.recovered.meta.items() if key.startswith(b"r/")}


def test_sessions_continue_after_a_migration_to_a_cluster_and_back(tmp_path, server):
    old, cluster, back = broker(tmp_path / "old"), broker(tmp_path / "new", server), broker(tmp_path / "back")
    filters = {"one": "plant/#", "group": "$share/a/plant/#", "slow": "plant/#", "slow group": "$share/b/plant/#"}
    old.start()
    clients = {name: old.client(name, clean=False) for name in filters}
    for name, client in clients.items():
        client.subscribe((filters[name], 1))
        client.auto_ack = "slow" not in name
    publisher = old.client("publisher", will=("state/publisher", b"gone", 1, True))
    publisher.publish("plant/1", b"0")
    for client in clients.values():
        assert client.message().payload == b"0"
        client.ping()
        client.disconnect()
    missed = [b"1", b"2", b"3"]
    for payload in missed:
        publisher.publish("plant/1", payload, retain=True)
    unacknowledged = [b"0"]
    old.kill()
    for source, target in ((old, cluster), (cluster, back)):
        result = migrate(source, target)
        assert result.code == 0, result
        target.start()
        for name in filters:
            client = target.client(name, clean=False)
            assert client.session_present
            client.auto_ack = "slow" not in name
            expected = missed if client.auto_ack else unacknowledged + missed
            assert [message.payload for message in client.messages(len(expected))] == expected, name
            client.expect_silence(0.2)
            client.disconnect()
        unacknowledged += missed
        reader = target.client("reader")
        reader.subscribe(("#", 0))
        assert {message.payload for message in reader.messages(2)} == {missed[-1], b"gone"}
        missed = [b"4", b"5"]
        for payload in missed:
            reader.publish("plant/1", payload, retain=True)
        target.stop()


def test_a_named_group_keeps_its_jobs_in_a_migration_to_a_cluster_and_back(tmp_path, server):
    groups = {"workers": {"topic": "jobs/#"}}
    old, cluster, back = (
        broker(tmp_path / name, at, groups=groups) for name, at in (("old", None), ("new", server), ("back", None))
    )
    with old:
        for payload in b"0", b"1", b"2":
            old.client("app").publish("jobs/print", payload)
    waiting = [b"0", b"1", b"2"]
    for source, target in ((old, cluster), (cluster, back)):
        result = migrate(source, target)
        assert result.code == 0, result
        with target:
            pod = target.client("pod")
            pod.auto_ack = False
            pod.subscribe(("$share/workers/jobs/#", 1))
            jobs = pod.messages(len(waiting))
            assert [job.payload for job in jobs] == waiting
            pod.send(packets.ack(0x40, jobs[1].packet_id))
            pod.expect_silence(0.2)
            pod.disconnect()
            target.client("app").publish("jobs/print", b"later")
            waiting = [waiting[0], *waiting[2:], b"later"]


def kill_at(moment, old, new):
    assert is_killed_at(f"highway.{moment}", "migrate", "--from", old.config, "--to", new.config), moment


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "LOCK"}


def test_a_migration_that_is_killed_at_any_moment_continues_where_it_stopped(tmp_path, server):
    old, cluster, back = broker(tmp_path / "old"), broker(tmp_path / "new", server), broker(tmp_path / "back")
    fill(old.data)
    before = contents(old.data)
    for source, target in ((old, cluster), (cluster, back)):
        for moment in MOMENTS:
            kill_at(moment, source, target)
        target.spawn()
        assert target.wait() == 1
        assert "the migration to this storage isn't complete" in "".join(target.stderr)
        assert migrate(source, target).code == 0
        assert migrate(source, target).code == 0, "the answer of the first one may have been lost"
    assert contents(old.data) == before
    logs, state = stored(old.data)
    assert all(0 < COUNT - len(records) <= 1000 for records in logs.values())
    assert stored(back.data) == (logs, state)


def test_damaged_messages_of_the_source_are_reported(tmp_path, server):
    old, cluster = broker(tmp_path / "old"), broker(tmp_path / "new", server)
    fill(old.data)
    flip(sorted((old.data / "logs").glob("a-*/*.log"))[5], 3000)
    result = migrate(old, cluster)
    assert result.code == 5
    assert b"damaged in the source: log a: 500 messages can't be read" in result.out


def test_a_migration_is_refused_while_the_source_is_used(tmp_path, server):
    old, cluster, back = broker(tmp_path / "old"), broker(tmp_path / "new", server), broker(tmp_path / "back")
    with old:
        assert_refused(old, cluster, 6, f"in use by pid {old.process.pid} (stop it first)")
    with cluster:
        cluster.client("publisher").publish("plant/1", b"1")
        assert_refused(cluster, back, 1, "a node of this cluster is running (stop all nodes first")
    assert not back.data.exists()


def test_a_target_with_other_data_is_refused_and_left_as_it_is(tmp_path, server):
    old, cluster, other = broker(tmp_path / "old"), broker(tmp_path / "new", server), broker(tmp_path / "other")
    for number, one in enumerate((old, cluster, other)):
        with one:
            one.client("publisher").publish("plant/1", b"%d" % number)
    before = contents(other.data)
    refusal = "has data of another broker, which may be only what it stored at its start (choose an empty target; "
    assert_refused(old, cluster, 6, refusal + "if you don't need that data, delete the streams whose names begin with")
    assert_refused(cluster, other, 6, refusal + "to use this one, first move its contents away)")
    assert contents(other.data) == before
    with cluster:
        assert [record.payload for record in read_log(cluster.port, "plant/#")] == [b"1"]
    node = JetStreamHarness(server)
    node.open_raw(lambda link: link.request("STREAM.DELETE.HW_keys"))
    node.end()
    assert_refused(old, cluster, 1, "the NATS servers have logs of Highway, but not everything that belongs to them")


def test_unsupported_migrations_are_refused_before_anything_is_copied(tmp_path, server):
    entry = {"topic": "plant/#", "log": "plant"}
    cluster = broker(tmp_path / "new", server, topics=[entry])
    for name, settings, topics, why in (
        ("compact", {"cleanup": "compact"}, ["1"], "quiet topics (keep `cleanup: compact` in the new configuration)"),
        ("many", {"per_topic": True}, range(101), "has created 101 logs, and a cluster can take 100 (keep this broker"),
        ("long", {"per_topic": True}, ["ü" * 38], "is too long for a NATS stream (keep this broker"),
    ):
        old = broker(tmp_path / name, topics=[entry | settings])
        with old, old.client("publisher") as publisher:
            for topic in topics:
                publisher.publish(f"plant/{topic}", b"1")
        assert_refused(old, cluster, 1, why)
        assert_refused(old, old, 1, "both configurations have `storage.engine: embedded`")
    assert server.state()["streams"] == 0
    assert_refused(broker(tmp_path / "unused"), cluster, 1, "has no messages and no sessions (check --from)")
    cluster.config.write_text("storage: {engine: jetstream}")
    assert migrate(old, cluster).code == 2


def test_topic_logs_move_to_a_cluster_and_back_as_former_logs(tmp_path, server):
    entry = {"topic": "door/+", "log": "doors"}
    topics = ["door/no. 1*>", "door/%2F", "door/" + "ü" * 37]
    old = broker(tmp_path / "old", topics=[entry | {"per_topic": True}])
    cluster, back = broker(tmp_path / "new", server, topics=[entry]), broker(tmp_path / "back", topics=[entry])
    with old:
        for name in "new", "back":
            with old.client(name, clean=False) as away:
                away.subscribe(("door/#", 1))
        for topic in topics:
            old.client("sensor").publish(topic, b"old")
    sent = [b"old"]
    for source, target in (old, cluster), (cluster, back):
        assert migrate(source, target).code == 0
        sent.append(target.directory.name.encode())
        with target:
            for topic in topics:
                target.client("sensor").publish(topic, sent[-1])
            found = target.client(target.directory.name, clean=False).messages(len(topics) * len(sent))
        for topic in topics:
            assert [message.payload for message in found if message.topic == topic] == sent


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda path: str(path.relative_to(ROOT)))
def test_the_logs_of_each_shipped_example_can_move_to_a_cluster(tmp_path, example):
    written = yaml.safe_load(example.read_text())
    logs = {key: written[key] for key in ("defaults", "topics") if key in written}
    if isinstance(logs["topics"], str):
        logs["topics"] = str(example.with_name(logs["topics"]))
    storage = {"engine": "jetstream", "servers": ["nats://127.0.0.1:4222"], "monitors": ["http://127.0.0.1:8222"]}
    old, new = broker(tmp_path / "old", **logs), broker(tmp_path / "new", storage=storage, **logs)
    check_settings(Source(old.config).load(), Source(new.config).load())


def test_the_comparison_allows_for_retention_but_for_no_other_difference(node, request, monkeypatch):
    def compare_with(*payloads):
        copy = JetStreamHarness()
        request.addfinalizer(copy.end)
        copy.open(["a"])
        for record, payload in zip(records, payloads, strict=True):
            copy.log("a").append_batch(batch_of(record[0], record[0] + 1, [(*record[:-1], payload)]))
        copy.settle()
        return node.complete(compare(node.storage, {}, copy.storage, no_progress))

    with monkeypatch.context() as patch:
        patch.setattr("highway.jetstream.log.MAX_TAIL_BYTES", 0)
        for payload in b"0", b"1", b"2":
            node.store("a", payload)
        records = node.records("a")
        node.log("a")._loaded.clear()
    node.open_raw(lambda link: link.request("STREAM.PURGE.HW_log-a", {"keep": 2}))

    assert compare_with(b"0", b"1", b"2").logs == [("a", 2, 3)]
    with pytest.raises(StorageError, match="log a differs"):
        compare_with(b"0", b"1", b"other")


def test_a_command_for_data_directories_says_how_to_get_one_of_a_cluster(tmp_path, server):
    with broker(tmp_path / "node", server) as node:
        node.client("publisher").publish("plant/1", b"1")
        refused = highway("log", "gaps", "-c", node.config)
        assert refused.code == 3
        assert "a cluster has none; `highway backup create DIR`" in refused.err
        assert highway("backup", "create", tmp_path / "copy", "-c", node.config).code == 0
    assert highway("log", "gaps", "--data-dir", tmp_path / "copy").code == 0


def test_the_backups_of_a_cluster_rotate_and_give_up_on_a_full_disk(tmp_path, server, monkeypatch):
    folder = tmp_path / "backups"
    with broker(tmp_path / "node", server) as node:
        node.client("publisher").publish("plant/1", b"1")
        rotate = ["backup", "rotate", str(folder), "--keep", "1", "-c", str(node.config)]
        assert main.run(rotate) == 0
        (first,) = folder.iterdir()
        assert main.run(rotate) == 0
        (second,) = folder.iterdir()
        assert second != first
        monkeypatch.setattr(FileSystem, "free_bytes", lambda *_: 1_000_000)
        assert main.run(rotate) == 1
    assert list(folder.iterdir()) == [second]


def test_deleted_messages_of_an_empty_log_are_still_reported_after_a_migration_and_back(tmp_path, server):
    old, cluster, back = broker(tmp_path / "old"), broker(tmp_path / "new", server), broker(tmp_path / "back")
    with old:
        sensor = old.client("sensor", clean=False)
        sensor.subscribe(("plant/#", 0), ("$gap/#", 1))
        sensor.disconnect()
        old.client("service").publish("plant/1", b"open")
        assert old.stop() == 0
    storage = Storage.open(old.data, [LogSettings("other")], scheduler=NoTimers(), clock=SystemClock(), threads=False)
    storage.logs["other"].move_start(1)
    storage.close()
    assert migrate(old, cluster).code == migrate(cluster, back).code == 0
    with back:
        notice = back.client("sensor", clean=False).message()
    assert (notice.topic, json.loads(notice.payload)) == ("$gap/other", {"from": 0, "to": 0, "reason": "retention"})


@pytest.mark.sampled
@pytest.mark.parametrize("start", [500, 501, 502])
def test_unused_offsets_before_the_first_message_are_no_loss_after_a_migration_and_back(tmp_path, server, start):
    def opened(directory):
        return closing(Storage.open(directory, LOGS[:1], scheduler=NoTimers(), clock=SystemClock(), threads=False))

    old, cluster, back = broker(tmp_path / "old"), broker(tmp_path / "new", server), broker(tmp_path / "back")
    with opened(old.data) as storage:
        log = storage.logs["a"]
        for offset in 0, 500, 501:
            log.skip_to(offset)
            log.append([b"t"], [1], [b""], [b"1"])
            storage.settle()
        log.move_start(start)
    assert migrate(old, cluster).code == migrate(cluster, back).code == 0
    with opened(back.data) as storage:
        assert lost_between(storage.logs["a"], 0, 502) == 1 + start - 500


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_an_ordered_groups_backlog_keeps_its_order_in_a_migration_to_a_cluster_and_back(tmp_path, server, end):
    groups = {"turns": {"topic": "jobs/#", "ordered": True}}
    old, cluster, back = (
        broker(tmp_path / name, at, groups=groups) for name, at in (("old", None), ("new", server), ("back", None))
    )
    ledger, topics = OrderLedger(), ["jobs/a", "jobs/b", "jobs/c"]

    def work_until(node, last):
        """Finish each topic's jobs below `last`, and keep that one in a persistent session."""
        pod = node.client(f"pod-{last}", clean=False)
        pod.auto_ack = False
        pod.subscribe((GROUP, 1))
        held = []
        while len(held) < len(topics):
            jobs = [pod.message(), *pod.waiting_messages()]
            for job in jobs:
                ledger.begin("pod", node, job.topic, int(job.payload))
            assert ledger.faults == []
            for job in jobs:
                if int(job.payload) == last:
                    held.append(job)
                else:
                    ledger.finish(job.topic, int(job.payload))
                    pod.send(packets.ack(0x40, job.packet_id))
        pod.subscribe(("news", 1))  # stores the jobs in flight
        for job in held:
            ledger.abandon(job.topic)

    for node, target, first, last in (old, cluster, 0, 3), (cluster, back, 10, 6), (back, None, 20, 29):
        with node:
            app = node.client("app")
            for number, topic in product(range(first, first + 10), topics):
                app.publish(topic, b"%d" % number)
            work_until(node, last)
            getattr(node, end)()
        if target is not None:
            result = migrate(node, target)
            assert result.code == 0, result
    ledger.check(dict.fromkeys(topics, 29))
