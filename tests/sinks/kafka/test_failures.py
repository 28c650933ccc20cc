"""A Kafka sink through outages, refusals and kills."""

import random
import time

import pytest
from confluent_kafka import KafkaError

from tests.bridge.conftest import first_error
from tests.harness.broker_process import free_port, wait_until
from tests.harness.depth import seeds
from tests.harness.publisher import publish_all

pytestmark = pytest.mark.slow

TOPICS = [f"plant/{number}" for number in range(6)]


def publish_to_all(sink, payloads):
    for topic in TOPICS:
        sink.publish(topic, *payloads)


def numbered(start, end):
    return [b"%d" % number for number in range(start, end)]


def first_seen(kafka):
    return {key: list(dict.fromkeys(values)) for key, values in kafka.values_by_key().items()}


def as_one_batch(sink, publish):
    """Send what `publish` publishes in a single write, and return the sink's status afterwards."""
    sink.command("pause", "up")
    sink.wait_for(lambda status: status["state"] == "paused")
    publish()
    sink.command("resume", "up")
    return sink.wait_until_sent()


def wait_for_error(sink, text):
    return sink.wait_for(lambda status: text in (status["error"] or ""))


def test_messages_wait_through_an_outage_and_a_kill(new_sink, kafka):
    sink = new_sink(kafka=kafka.section())
    publish_to_all(sink, numbered(0, 20))
    sink.wait_until_sent()
    kafka.go_down()
    publish_to_all(sink, numbered(20, 40))
    assert wait_for_error(sink, "no Kafka server is available")["acknowledged"] == 120
    sink.process.restart()
    publish_to_all(sink, numbered(40, 60))
    kafka.is_down = False
    assert sink.wait_until_sent()["skipped"] == 0
    assert first_seen(kafka) == dict.fromkeys(TOPICS, numbered(0, 60))


def test_an_idle_sink_survives_lost_connections_and_reports_an_outage(new_sink, kafka):
    sink = new_sink(kafka=kafka.section())
    sink.publish("plant/a", 1)
    sink.wait_until_sent()
    kafka.cut()
    sink.publish("plant/a", 2)
    sink.wait_until_sent()
    assert not sink.process.lines("WARNING")
    kafka.go_down()
    assert "no Kafka server is available" in first_error(sink)


def test_one_working_server_is_enough(new_sink, kafka):
    sink = new_sink(kafka=kafka.section(servers=[f"127.0.0.1:{free_port()}", kafka.servers[0]]))
    sink.publish("plant/a", 1)
    assert sink.wait_until_sent()["acknowledged"] == 1


def test_a_record_whose_answer_is_lost_is_repeated_with_the_same_headers(new_sink, kafka):
    sink = new_sink(kafka=kafka.section(), timeout="1s")
    sink.publish("plant/a", 1)
    sink.wait_until_sent()
    kafka.is_silent = True
    sink.publish("plant/a", 2)
    assert wait_for_error(sink, "no progress")["lag_records"] == 1
    kafka.is_silent = False
    sink.wait_until_sent()
    assert [(record.value(), dict(record.headers())["offset"]) for record in kafka.records()] == [
        (b"1", b"0"),
        (b"2", b"1"),
        (b"2", b"1"),
    ]


@pytest.mark.parametrize("is_writing", [False, True])
def test_a_silent_kafka_delays_neither_a_reload_nor_the_shutdown(new_sink, kafka, is_writing):
    kafka.is_silent = not is_writing
    sink = new_sink(kafka=kafka.section(), timeout="1h")
    if is_writing:
        sink.publish("plant/a", 1)
        sink.wait_until_sent()
        kafka.is_silent = True
        sink.publish("plant/a", 2)
        wait_until(lambda: len(kafka.records()) == 2)
    else:
        wait_until(lambda: kafka.clients)
        sink.reload(timeout="59m")
    sink.publish("plant/a", 3)
    assert sink.process.stop() == 0  # the harness would give up long before the sink's time limit
    assert not sink.process.lines("Traceback|^%")  # librdkafka's own log lines begin with %


def test_an_unreachable_server_is_named_with_the_reason(new_sink):
    server = f"127.0.0.1:{free_port()}"
    sink = new_sink(kafka={"servers": [server], "topic": "readings"})
    assert (
        first_error(sink)
        == f"no Kafka server is available; {server}: Connect to ipv4#{server} failed: Connection refused"
    )


def test_an_unreachable_advertised_address_is_named(new_sink, kafka):
    port = free_port()
    kafka.addresses = dict.fromkeys(kafka.addresses, b"127.0.0.1" + port.to_bytes(4))
    sink = new_sink(kafka=kafka.section(), timeout="2s")
    sink.publish("plant/a", 1)
    assert wait_for_error(sink, f"127.0.0.1:{port} failed")["lag_records"] == 1


def test_messages_wait_for_a_missing_topic_which_the_sink_does_not_create(new_sink, empty_kafka):
    sink = new_sink(kafka=empty_kafka.section())
    sink.publish("plant/a", 1)
    wait_for_error(sink, f"Kafka has no topic '{empty_kafka.topic}' (create it, or correct `topic`)")
    empty_kafka.create_topic()
    sink.wait_until_sent()
    assert empty_kafka.values_by_key() == {"plant/a": [b"1"]}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "logged"),
    [
        ("NOT_LEADER_FOR_PARTITION", None),
        ("NOT_ENOUGH_REPLICAS", None),
        ("OUT_OF_ORDER_SEQUENCE_NUMBER", "writing to Kafka has failed"),
        ("TOPIC_AUTHORIZATION_FAILED", "Kafka denies access to the topic"),
        ("UNKNOWN", "writing to Kafka has failed"),
    ],
)
def test_an_error_that_no_record_causes_loses_and_reorders_nothing(new_sink, kafka, name, logged):
    kafka.cluster.fail_writes(getattr(KafkaError, name))
    sink = new_sink(kafka=kafka.section(max_record="1KiB"))  # several rounds
    assert as_one_batch(sink, lambda: publish_to_all(sink, numbered(0, 20)))["skipped"] == 0
    assert first_seen(kafka) == dict.fromkeys(TOPICS, numbered(0, 20))
    if logged:
        sink.process.wait_for_line(logged)
    else:
        assert len(kafka.records()) == 120


def test_a_retried_error_is_named_if_it_lasts(new_sink, kafka):
    kafka.cluster.fail_writes(*[KafkaError.NOT_ENOUGH_REPLICAS] * 1000)
    sink = new_sink(kafka=kafka.section())
    sink.publish("plant/a", 1)
    assert wait_for_error(sink, "Not enough in-sync replicas")["lag_records"] == 1


@pytest.mark.parametrize(
    ("max_bytes", "max_record", "reason"),
    [(None, "20kB", "larger than `max_record` (20,000 bytes)"), (20_000, "1MB", "Message size too large")],
)
def test_a_record_that_is_too_large_becomes_a_dead_letter_and_repeats_no_other(
    new_sink, empty_kafka, max_bytes, max_record, reason
):
    kafka = empty_kafka
    kafka.create_topic(max_bytes)
    sink = new_sink(kafka=kafka.section(max_record=max_record))

    def publish():
        publish_to_all(sink, numbered(0, 5))
        sink.publish(TOPICS[0], bytes(30_000))
        publish_to_all(sink, numbered(5, 10))

    status = as_one_batch(sink, publish)
    (dead,) = status["set_aside_offsets"]
    assert (status["acknowledged"], dead["from"], dead["to"]) == (60, 30, 30)
    assert reason in dead["reason"]
    assert kafka.values_by_key() == dict.fromkeys(TOPICS, numbered(0, 10))
    if max_bytes is None:
        sink.reload(kafka=kafka.section())
        sink.command("retry", "up")
        assert sink.wait_until_sent()["set_aside"] == 0
        assert kafka.values_by_key()[TOPICS[0]] == [*numbered(0, 10), bytes(30_000)]


def test_a_round_gives_each_partition_one_batch_so_none_can_overtake_a_refused_one(new_sink, kafka):
    sink = new_sink(kafka=kafka.section())

    def publish():
        for topic in TOPICS:
            publish_all(sink.process.port, topic, numbered(0, 1500))

    assert as_one_batch(sink, publish)["acknowledged"] == 9000
    assert kafka.writes <= len({record.partition() for record in kafka.records()})


def test_one_oversized_row_holds_back_the_other_rows_of_its_message(new_sink, kafka):
    entries = {"topics": [{"topic": "plant/#", "log": "plant", "readings": "."}]}
    sink = new_sink(entries, kafka=kafka.section(max_record="1KiB"), columns={"note": {"type": "text"}})
    sink.publish("plant/a", [{"note": "short"}, {"note": "long" * 300}], [{"note": "next"}])
    assert sink.wait_until_sent()["set_aside"] == 1
    assert [dict(record.headers())["offset"] for record in kafka.records()] == [b"1"]


def test_a_record_just_below_the_default_limit_arrives(new_sink, kafka):
    sink = new_sink(kafka=kafka.section())
    sink.publish("plant/a", b"1", bytes(999_900), b"2", bytes(1_000_000))
    assert sink.wait_until_sent()["set_aside"] == 1
    assert [len(record.value()) for record in kafka.records()] == [1, 999_900, 1]


def test_a_seek_writes_the_records_again(new_sink, kafka):
    sink = new_sink(kafka=kafka.section())
    sink.publish("plant/a", 1, 2)
    sink.wait_until_sent()
    sink.command("seek", "up", "--to", "earliest")
    sink.wait_for(lambda status: status["acknowledged"] == 4)
    assert kafka.values_by_key() == {"plant/a": [b"1", b"2"] * 2}


@pytest.mark.parametrize("seed", seeds(2))
def test_random_faults_keep_every_message_and_the_order_of_each_topic(new_sink, empty_kafka, seed):
    kafka, chance = empty_kafka, random.Random(seed)
    kafka.create_topic(max_bytes=20_000)
    sink = new_sink(kafka=kafka.section(), timeout="1s")
    oversized = 0
    for start in range(0, 200, 20):
        publish_to_all(sink, numbered(start, start + 20))
        match chance.choice(["kill", "outage", "silence", "oversized", "recovery"]):
            case "kill":
                sink.process.restart()
            case "outage":
                kafka.go_down()
            case "silence":
                kafka.is_silent = True
            case "oversized":
                sink.publish(chance.choice(TOPICS), bytes(30_000))
                oversized += 1
            case "recovery":
                kafka.is_down = kafka.is_silent = False
        time.sleep(chance.uniform(0, 1))  # lets the next fault meet the sink at any step
    kafka.is_down = kafka.is_silent = False
    assert sink.wait_until_sent()["set_aside"] == oversized
    assert first_seen(kafka) == dict.fromkeys(TOPICS, numbered(0, 200))
