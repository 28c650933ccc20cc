"""Run `examples/transform.py`: its results are stored exactly once, and it exits with a reason instead of losing one."""

import json
import signal
import subprocess
import sys
import time
from hashlib import sha256

import pytest
from argon2 import PasswordHasher

from tests.harness.broker_process import ROOT, BrokerProcess
from tests.harness.closing import _clients_are_closed  # noqa: F401  a fixture
from tests.harness.fault_proxy import FaultProxy
from tests.harness.http import ask
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all
from tests.harness.raw_client5 import RawClient5
from tests.harness.timing import PATIENCE_S

EXAMPLE = (ROOT / "examples/transform.py").read_text("utf-8")
RESULT = """yield f"speeding/{station}", json.dumps(reading | {"time": time_ms}), False"""
TOPIC = "highway/A1/telemetry"
TOPICS = [{"topic": "highway/#", "log": "telemetry", "min_qos": 1}, {"topic": "speeding/#", "log": "speeding"}]


@pytest.fixture
def broker(tmp_path):
    with BrokerProcess(tmp_path, topics=TOPICS) as running:
        yield running


@pytest.fixture
def start(broker, tmp_path):
    """Return a function that starts the example, with other statements in place of its `yield`."""
    started = []

    def start(*statements):
        assert RESULT in EXAMPLE
        program = tmp_path / "transform.py"
        program.write_text(EXAMPLE.replace(RESULT, "; ".join(statements) or RESULT))
        words = [sys.executable, program, "127.0.0.1", str(broker.port)]
        started.append(subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


def subscribed(process):
    assert process.stdout.readline() == "subscribed to highway/+/telemetry\n"
    return process


def kill(process):
    """Kill the program with SIGKILL, and return its error output."""
    process.kill()
    return process.communicate()[1]


def reason_for_exit(process):
    _, errors = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 1
    return errors


def reading(number, speed_kmh=120, **fields):
    return json.dumps({"number": number, "speed_kmh": speed_kmh, **fields}).encode()


def watch_results(broker):
    watcher = RawClient5.connected(broker.port, "watcher")
    assert watcher.subscribe(("speeding/#", 0)) == [0]
    return watcher


def wait_for_result(watcher, least_number):
    while json.loads(watcher.message().payload)["number"] < least_number:
        pass


def stored_numbers(broker):
    return [json.loads(record.payload)["number"] for record in read_log(broker.port, "speeding/#")]


def restart_with(broker, **settings):
    broker.stop()
    broker.write_config({"topics": TOPICS, **settings})
    broker.start()


def test_each_result_is_stored_once_although_the_program_is_killed_behind_a_backlog(broker, start):
    kill(subscribed(start()))
    watcher, wanted, backlogs = watch_results(broker), [], []
    for first in range(0, 1000, 250):
        speeds = {number: 120 if number % 4 else 80 for number in range(first, first + 250)}
        wanted += [number for number, speed in speeds.items() if speed > 100]
        publish_all(broker.port, f"highway/A{first % 3}/telemetry", [reading(*pair) for pair in speeds.items()])
        process = start()
        wait_for_result(watcher, first + 30)
        kill(process)
        backlogs.append(len(wanted) - len(stored_numbers(broker)))
        watcher = watch_results(broker)  # the old one has the end marker of `read_log`
    assert any(backlogs)

    start()
    publish_all(broker.port, TOPIC, [reading(1000)])
    wait_for_result(watcher, 1000)
    assert stored_numbers(broker) == [*wanted, 1000]


def publish_as_program(client, source_topic, sequence):
    """Publish a result with the numbering that the program gives it; return the PUBACK's reason code."""
    producer = f"speeding/0/{sha256(source_topic.encode()).hexdigest()[:32]}"
    numbering = [("highway-producer", producer), ("highway-sequence", str(sequence))]
    return client.publish("speeding/A1", reading(0), user_property=numbering)


def test_a_result_has_the_brokers_time_and_none_of_the_publishers_properties(broker, start):
    station = "A" * 300  # longer than a producer's name may be
    watcher, sensor = watch_results(broker), RawClient5.connected(broker.port, "sensor")
    sensor.publish(TOPIC, reading(0), retain=True)
    subscribed(start())
    began_ms = time.time() * 1000
    for number in (1, 2):
        own = [("offset", "7"), ("timestamp", "5"), ("producer", "sensor"), ("sequence", str(number))]
        sensor.publish(f"highway/{station}/telemetry", reading(number), user_property=own)
    for number, result in enumerate(watcher.messages(2), 1):
        content = json.loads(result.payload)
        assert (result.topic, content["number"]) == (f"speeding/{station}", number)
        assert content["time"] == pytest.approx(began_ms, abs=PATIENCE_S * 1000)
        assert not result.properties
    # The results are numbered with the broker's offsets, so these two are duplicates.
    assert [publish_as_program(sensor, f"highway/{station}/telemetry", offset) for offset in (1, 2)] == [0, 0]
    assert stored_numbers(broker) == [1, 2]


@pytest.mark.sampled
@pytest.mark.parametrize("original_time", ["soon", "", "-5", "9" * 5000], ids=["text", "empty", "negative", "long"])
def test_an_original_time_that_is_no_time_leaves_the_brokers(broker, start, original_time):
    watcher, sensor = watch_results(broker), RawClient5.connected(broker.port, "sensor")
    subscribed(start())
    sensor.publish(TOPIC, reading(0), user_property=("original-time", original_time))
    assert json.loads(watcher.message().payload)["time"] == pytest.approx(time.time() * 1000, abs=PATIENCE_S * 1000)


def test_a_result_from_a_gateways_backlog_has_the_time_of_the_brokers_chart(broker, start, tmp_path):
    watcher = watch_results(broker)
    subscribed(start())
    (tmp_path / "gateway").mkdir()
    with FaultProxy(broker.port) as link:
        link.refuse()
        bridge = {"addresses": [f"127.0.0.1:{link.port}"], "topics": ["highway/# out 1"], "backoff": "100ms..300ms"}
        with BrokerProcess(tmp_path / "gateway", bridges={"up": bridge}) as gateway:
            publish_all(gateway.port, TOPIC, [reading(0)])
            link.flow()
            result = json.loads(watcher.message().payload)
    (point,) = ask(broker, f"history?topic={TOPIC}&field=number&points=all")
    assert result["time"] == point["time"]


def test_a_message_gives_all_of_its_results_or_none(broker, start):
    process = subscribed(start(RESULT, "yield f\"speeding/lane/{reading['lane']}\", payload, False"))
    watcher = watch_results(broker)
    unreadable = [b"", b"\xff", b"7", b"{}", b'{"speed_kmh": "fast"}', b"[" * 100_000, reading(1)]
    publish_all(broker.port, TOPIC, [*unreadable, reading(2, lane=3)])
    results = [(result.topic, json.loads(result.payload)["number"]) for result in watcher.messages(2)]
    assert results == [("speeding/A1", 2), ("speeding/lane/3", 2)]
    assert kill(process).count(f"skipped a message on '{TOPIC}'") == len(unreadable)


def test_a_qos_0_source_waits_while_a_loop_stops_the_program(broker, start):
    process = subscribed(start(RESULT, "yield topic, payload, False"))
    sensor, watcher = RawClient5.connected(broker.port, "sensor"), watch_results(broker)
    sensor.publish(TOPIC, reading(1), qos=0)
    assert "would cause a loop" in reason_for_exit(process)
    start()
    sensor.publish(TOPIC, reading(2), qos=0)
    wait_for_result(watcher, 2)
    assert stored_numbers(broker) == [1, 2]
    assert len(read_log(broker.port, "highway/#")) == 2


def test_a_refused_result_is_stored_later_even_if_its_successors_have_distant_offsets(broker, start):
    by_lane = "yield f\"speeding/{reading['lane']}\", payload, False"
    rules = [{"deny": "publish", "topic": "speeding/closed"}, {"allow": ["publish", "subscribe"], "topic": "#"}]
    restart_with(broker, auth={"anonymous": True, "acl": rules})
    process = subscribed(start(by_lane))
    process.send_signal(signal.SIGSTOP)  # so that it reads all sources in flight before the refusal
    for number in range(12):
        publish_all(broker.port, TOPIC, [reading(number, lane="open" if number else "closed")])
        publish_all(broker.port, "highway/other", [b""] * 2100, window=2100)  # more than the broker remembers singly
    process.send_signal(signal.SIGCONT)
    assert reason_for_exit(process) == "the broker refused the result on 'speeding/closed': Not authorized\n"

    restart_with(broker)
    watcher = watch_results(broker)
    start(by_lane)
    publish_all(broker.port, TOPIC, [reading(12, lane="open")])
    wait_for_result(watcher, 12)
    assert sorted(stored_numbers(broker)) == list(range(13))


def test_a_repeat_that_the_broker_has_forgotten_does_not_stop_the_program(broker, start):
    subscribed(start())
    watcher, client = watch_results(broker), RawClient5.connected(broker.port, "client")
    client.publish(TOPIC, reading(0))
    watcher.message()
    publish_as_program(client, TOPIC, 0)
    client.publish(TOPIC, reading(1))
    assert json.loads(watcher.message().payload)["number"] == 1, "the test must use the program's producer name"

    for sequence in range(10_000, 130_000, 10_000):
        publish_as_program(client, TOPIC, sequence)
    assert publish_as_program(client, TOPIC, 2) == 0x83
    # More sources than fit in flight, so the last one arrives only if the others are acknowledged.
    publish_all(broker.port, TOPIC, [reading(0)] * 30)
    client.publish("highway/A2/telemetry", reading(2))
    wait_for_result(watcher, 2)


def test_the_program_logs_in_or_exits_with_the_reason(broker, start, tmp_path, monkeypatch):
    passwords = tmp_path / "passwords"
    passwords.touch(0o600)
    passwords.write_text(f"rules:{PasswordHasher(1, 8, 1).hash('right')}\n")
    acl = [{"user": "rules", "allow": "subscribe", "topic": "highway/#"}]
    restart_with(broker, auth={"password_file": str(passwords), "acl": acl})

    def start_as(user, password):
        monkeypatch.setenv("MQTT_USERNAME", user)
        monkeypatch.setenv("MQTT_PASSWORD", password)
        return start()

    refused = reason_for_exit(start_as("rules", "wrong"))
    assert refused == "the broker refused the connection: Bad user name or password\n"
    process = subscribed(start_as("rules", "right"))
    broker.stop()
    assert reason_for_exit(process).startswith("the connection has ended: ")

    broker.write_config({"auth": {"password_file": str(passwords), "acl": [{**acl[0], "topic": "other/#"}]}})
    broker.start()
    refused = reason_for_exit(start_as("rules", "right"))
    assert refused == "the broker refused the subscription to highway/+/telemetry: Not authorized\n"
