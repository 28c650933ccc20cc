"""What a Kafka sink's records contain."""

import json
import time

import pytest

from highway.broker.extensions.replay_requests import user_property
from highway.broker.message import FLAG_PUBLISHER, mark_publisher
from highway.config.forwarders.sinks import SinkSection
from highway.sinks.kafka.records import records_of
from highway.sinks.rows import RowMaker
from tests.harness import packets5

LISTS = {"topics": [{"topic": "plant/#", "log": "plant", "readings": ".", "time_field": "t", "fields": ["n"]}]}
TWO_READINGS = b'[{"n": 1, "t": 1700000000},  {"n": 2, "t": 1700000001}]'
COLUMNS = {"n": {"type": "integer"}}


def rows_of(section, properties=b"", dated=lambda record: record, flags=1):
    records = [(7, flags, 1000, b"plant/a", properties, b'{"n": 1}')]
    return next(RowMaker(section, dated).portions({"plant": records})).rows


def section_with(columns):
    return SinkSection(topics=["#"], columns=columns, kafka={"servers": ["127.0.0.1:1"], "topic": "a"})


@pytest.mark.parametrize("publisher", ["", "bridge up 0123", "\0clock=1"], ids=["will", "fetched", "unpacked"])
def test_the_stored_publisher_is_no_header(publisher):
    section, stored = section_with({}), mark_publisher(publisher, user_property("unit", "kW"))
    (record,) = records_of(rows_of(section, stored, flags=1 | FLAG_PUBLISHER), section)
    assert record.headers == [("unit", b"kW"), ("log", b"plant"), ("offset", b"7")]


def test_a_record_is_the_unchanged_message_even_if_the_topic_entry_describes_readings(new_sink, kafka):
    sink = new_sink(LISTS, kafka=kafka.section())
    payloads = [TWO_READINGS, b"", b"[]", b"\xff\0"]
    before_ms = int(time.time() * 1000)
    sink.publish("plant/ü", *payloads)
    assert sink.wait_until_sent()["acknowledged"] == 4
    records = kafka.records()
    assert [(record.key().decode(), record.value()) for record in records] == [("plant/ü", one) for one in payloads]
    assert [record.headers() for record in records] == [[("log", b"plant"), ("offset", b"%d" % n)] for n in range(4)]
    assert all(before_ms - 1000 <= record.timestamp()[1] <= time.time() * 1000 + 1000 for record in records)


@pytest.mark.slow
def test_with_columns_each_reading_is_the_row_that_a_web_server_gets(new_sink, kafka, web):
    sink, posting = (
        new_sink(LISTS, kafka=kafka.section(), columns=COLUMNS),
        new_sink(LISTS, http={"url": web.url}, columns=COLUMNS),
    )
    for one in sink, posting:
        one.publish("plant/a", TWO_READINGS)
        assert one.wait_until_sent()["acknowledged"] == 1
    records = kafka.records()
    assert [json.loads(record.value()) for record in records] == json.loads(web.taken[0].body)
    assert [dict(record.headers()) for record in records] == [
        {"log": b"plant", "offset": b"0", "index": n} for n in (b"0", b"1")
    ]
    assert all(abs(record.timestamp()[1] / 1000 - time.time()) < 600 for record in records)  # not the device's time


@pytest.mark.slow
def test_a_key_goes_to_the_partition_that_java_chooses(new_sink, kafka):
    # The hashes are the test vectors of Kafka's `Utils.murmur2`.
    hashes = {"21": -973932308, "foobar": -790332482, "a-little-bit-long-string": -985981536, "abc": 479470107}
    sink = new_sink({"topics": [{"topic": "#", "log": "all"}]}, topics=["#"], kafka=kafka.section())
    for topic in hashes:
        sink.publish(topic, 1)
    sink.wait_until_sent()
    found = {record.key().decode(): record.partition() for record in kafka.records()}
    assert found == {topic: (number & 0x7FFFFFFF) % 4 for topic, number in hashes.items()}


@pytest.mark.parametrize(("columns", "content_type"), [({}, b"text/plain"), (COLUMNS, b"application/json")])
def test_properties_become_headers_but_replace_none_of_the_sink(columns, content_type):
    pairs = [("unit", "°C"), ("log", "x"), ("offset", "0"), ("index", "9"), ("unit", "")]
    block = packets5.properties(content_type="text/plain", user_property=pairs)
    section = section_with(columns)
    (record,) = records_of(rows_of(section, block[1:]), section)
    own = [("log", b"plant"), ("offset", b"7"), *([("index", b"0")] if columns else [])]
    assert record.headers == [("unit", "°C".encode()), ("unit", b""), ("content-type", content_type), *own]


@pytest.mark.parametrize("columns", [{}, COLUMNS])
def test_the_timestamp_follows_a_correction_of_the_clock(columns):
    (row,) = rows_of(section_with(columns), dated=lambda record: (*record[:2], 5000, *record[3:]))
    assert (row.commit_ms, row.stored_ms) == (1000, 5000)
