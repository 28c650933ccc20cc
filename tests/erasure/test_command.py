"""`highway log erase` on the data of a real broker."""

import json
import re

import pytest

from highway.cli.console.exits import Exit
from tests.erasure.traces import files_with
from tests.harness.broker_process import ROOT, BrokerProcess, free_port, wait_until
from tests.harness.commands import highway, run_at
from tests.harness.http import ask, request
from tests.releases.archives import unpack
from tests.releases.recorded import RELEASES

pytestmark = pytest.mark.slow

SECRET = b"contract-4711"
FLATS = {
    "topic": "flat/+",
    "log": "flats",
    "history": "10y",
    "silent_after": "1h",
    "fields": {"kwh": {"alarm": {"above": 15}}},
}
# Every name in a data directory needs a decision: see `highway.erasure.directory`.
ERASED = {"logs", "journal", "meta", "DEVICES"}
NAMED = {"quarantine"}
WITHOUT_MESSAGES = {"CHECKPOINT.a", "CHECKPOINT.b", "FLOORS", "FORMAT", "LOCK", "POISON", "RESERVE", "SYNCED"}
WITHOUT_MESSAGES |= {"JWT_KEYS", "REFUSALS", "LAST_RUN", "LAST_BACKUP", "last-good.yaml", "admin.sock"}


def publish(client, numbers):
    for number in numbers:
        client.publish("flat/8", b'{"kwh": %d}' % number, retain=True)
        client.publish("flat/7", b'{"kwh": %d, "contract": "%b"}' % (number, SECRET), retain=True)


def readings(broker, topic):
    return sum(point["value"] for point in ask(broker, f"history?aggregate=count&topic={topic}"))


@pytest.fixture
def broker(tmp_path):
    """A running broker. Two flats have 5 messages in an earlier log, 15 with a history, and an open alarm."""
    with BrokerProcess(tmp_path, topics=[{"topic": "flat/#", "log": "earlier"}]) as broker:
        with broker.client("away", clean=False) as away:
            away.subscribe(("flat/#", 1))
        with broker.client("meter", will=("flat/7", SECRET, 1, False)) as meter:
            publish(meter, range(5))
            broker.write_config({"topics": [FLATS]})
            assert run_at(broker, "reload").code == 0
            publish(meter, range(5, 20))
            # A trim first writes the history, and then finds no sealed segment.
            request(broker.data / "admin.sock", "/api/v1/retention/trim?log=flats&before=latest", method="POST")
            wait_until(lambda: b"flat/7" in run_at(broker, "alarms").out)
            yield broker


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_no_file_has_an_erased_sensor_and_the_other_one_is_whole(broker, tmp_path, end):
    assert run_at(broker, "alarms", "ack", "flat/7").code == 0
    getattr(broker, end)()
    assert files_with(broker.data, SECRET)
    planned = json.loads(run_at(broker, "log", "erase", "flat/7", "--json").out)
    (counts,) = planned["topics"]
    assert counts.items() >= {"topic": "flat/7", "messages": 20, "history": 15, "alarms": 1, "retained": 1}.items()

    done = run_at(broker, "log", "erase", "flat/7", "--apply", "--json")

    assert (done.code, json.loads(done.out)) == (0, planned | {"applied": True})
    assert files_with(broker.data, SECRET) == files_with(broker.data, b"flat/7") == []
    assert run_at(broker, "log", "verify").code == 0
    broker.start()
    assert (readings(broker, "flat/7"), readings(broker, "flat/8")) == (0, 20)
    for noun in "alarms", "devices", "retained":
        wait_until(lambda noun=noun: b"flat/8" in run_at(broker, noun).out)
        assert b"flat/7" not in run_at(broker, noun).out
    with broker.client("away", clean=False) as away:
        assert [one.payload for one in away.messages(20)] == [b'{"kwh": %d}' % number for number in range(20)]
    status = ask(broker, "status")
    assert status["history"][0]["lost"] == 0
    assert not re.search("lost|lacks|missed|damaged", json.dumps(status["attention"]))
    assert run_at(broker, "backup", "create", "--copy", tmp_path / "backup").code == 0
    assert files_with(tmp_path / "backup", SECRET) == files_with(tmp_path / "backup", b"flat/7") == []
    assert {path.name for path in broker.data.iterdir()} <= ERASED | NAMED | WITHOUT_MESSAGES


def test_imported_readings_are_erased_and_can_be_imported_again(broker, tmp_path):
    def bring_in(topic, contract):
        file = tmp_path / "old.csv"
        file.write_text(f"time,kwh,contract\n2020-03-01T12:00:00Z,1,{contract}\n2020-03-02T12:00:00Z,2,{contract}\n")
        assert run_at(broker, "import", "readings", file, "--topic", topic, "--apply").code == 0

    bring_in("flat/9", "only-imported")
    bring_in("flat/8", "stays")
    broker.stop()
    assert files_with(broker.data, b"only-imported")

    (counts,) = json.loads(run_at(broker, "log", "erase", "flat/9", "--apply", "--json").out)["topics"]

    assert (counts["imported"], counts["messages"]) == (2, 0)
    assert files_with(broker.data, b"only-imported") == files_with(broker.data, b"flat/9") == []
    assert b"42" in run_at(broker, "query", "select count(*) from readings where topic like 'flat/%'").out
    broker.start()
    assert (readings(broker, "flat/9"), readings(broker, "flat/8")) == (0, 22)
    bring_in("flat/9", "only-imported")
    assert readings(broker, "flat/9") == 2


def test_each_documented_file_has_a_decision_about_erasure():
    section = (ROOT / "highway/storage/FORMAT.md").read_text().partition("## Other files")[2].partition("\n## ")[0]
    documented = set(re.findall(r"(?m)^[-|] `([^`/]+)", section))
    assert {"LOCK", "DEVICES"} <= documented <= ERASED | NAMED | WITHOUT_MESSAGES


def test_the_history_and_the_alarms_go_on_after_all_topics_are_erased(broker):
    with broker.client("late") as late:
        publish(late, [20])
    broker.stop()
    assert b"2 topics erased" in run_at(broker, "log", "erase", "#", "--apply").out
    assert b"no stored topic matches" in run_at(broker, "log", "erase", "$log/#").out
    broker.start()
    wait_until(lambda: not ask(broker, "status")["history"][0]["lag_records"])
    with broker.client("new") as new:
        publish(new, [30])
    wait_until(lambda: b"flat/7" in run_at(broker, "alarms").out)
    assert (readings(broker, "flat/7"), ask(broker, "status")["history"][0]["lost"]) == (1, 0)


def test_a_running_broker_allows_only_the_list(broker):
    listed = run_at(broker, "log", "erase", "flat/7")
    assert re.search(rb"(?s)flat/7 +20 +15 .*backups.*sinks.*gateways.*unpack.*nothing was changed", listed.out)
    assert run_at(broker, "log", "erase", "flat/7", "--apply").code == Exit.REFUSED
    assert run_at(broker, "log", "erase", "flat/#/7").code == Exit.USAGE
    assert readings(broker, "flat/7") == 20


def test_damaged_files_are_named_and_the_advice_completes_the_erasure(broker):
    broker.stop()
    (segment,) = broker.data.glob("logs/earlier-*/*.log")
    segment.write_bytes(segment.read_bytes()[:-4] + b"oops")
    (broker.data / "quarantine/cut").write_bytes(SECRET)

    done = run_at(broker, "log", "erase", "flat/7", "--apply")

    assert done.code == Exit.DAMAGED
    assert re.search(rf"(?s){segment.name} is damaged.*quarantine/cut.*incomplete", done.out.decode())
    segment.unlink()
    assert run_at(broker, "log", "repair", "--apply").code == 0
    for path in broker.data.glob("quarantine/*"):
        path.unlink()
    assert run_at(broker, "log", "erase", "flat/7", "--apply").code == 0
    assert files_with(broker.data, SECRET) == []


def test_a_cluster_needs_a_work_directory(tmp_path):
    node = BrokerProcess(tmp_path, storage={"engine": "jetstream", "servers": [f"nats://127.0.0.1:{free_port()}"]})
    refused = highway("log", "erase", "flat/7", "--apply", "-c", node.config)
    assert refused.code == Exit.REFUSED
    assert "--work-dir" in refused.err


@pytest.mark.sampled
@pytest.mark.parametrize(
    "archive", sorted(RELEASES.rglob("embedded.tar.xz")), ids=lambda path: str(path.parent.relative_to(RELEASES))
)
def test_the_data_of_each_release_can_be_erased(archive, tmp_path):
    unpack(archive, tmp_path)
    for directory in [path.parent for path in tmp_path.glob("*/FORMAT")]:
        words = "log", "erase", "#", "--json", "--data-dir", directory
        done = json.loads(highway(*words, "--apply").out)
        assert (bool(done["topics"]), done["damaged"]) == (True, [])
        assert json.loads(highway(*words).out)["topics"] == []
        assert highway("log", "verify", "--data-dir", directory).code == 0
