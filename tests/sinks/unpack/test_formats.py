"""What each format makes of a message."""

import json
import tracemalloc

import pytest

from highway.sinks.unpack import births
from tests.fuzz.decoders import CHECKS, NOW_MS, SparkplugReader, readings_of, unpack_json, unpack_lines
from tests.harness.depth import seeds
from tests.harness.sparkplug import BYTES, DOUBLE, FLOAT, INT16, STRING, TEMPLATE, field, metric, payload

ONLINE, OFFLINE = {"online": True}, {"online": False}


@pytest.mark.slow
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_random_payloads_keep_their_values_and_damaged_ones_do_no_harm(check):
    for seed in seeds(60):
        check(seed)


def test_items_without_a_valid_topic_are_counted_and_the_others_go_on():
    ids = [None, "", {}, 1.5, ["a"], "x" * 253, "%" * 90, 10**300, "a/b+#%\0é", -7]
    unpacked = unpack_json(json.dumps({"vals": [{"id": one} for one in ids]}).encode())
    assert [topic for topic, _ in readings_of(unpacked)] == ["out/a%2Fb%2B%23%25%00é", "out/-7"]
    assert unpacked.bad_items == 8


def test_a_boolean_fills_a_placeholder():
    unpacked = unpack_json(b'{"vals": [{"id": true}, {"id": false}, {"id": 1}]}')
    assert [topic for topic, _ in readings_of(unpacked)] == ["out/true", "out/false", "out/1"]


def test_the_items_of_an_object_have_their_keys_and_the_fields_beside_it():
    unpacked = unpack_json(b'{"t": 1, "a": {"u": 2, "b": {"x": {"v": nan}, "y": 5}}}', "out/{$topic.1}/{$key}", "a.b")
    shared = {"t": 1, "a": {"u": 2}}
    assert readings_of(unpacked) == [("out/a/x", shared | {"v": None}), ("out/a/y", shared | {"value": 5})]


@pytest.mark.parametrize("sent", [b'{"seq": 7, "vals": []}', b'{"vals": {}}'])
def test_a_message_without_items_is_no_fault(sent):
    unpacked = unpack_json(sent)
    assert (unpacked.readings, unpacked.bad_items, unpacked.reason) == ([], 0, "")


def test_without_each_the_payload_stays_unchanged():
    sent = b'{ "device": {"id": 7},  "t": 1.50 }'
    assert [reading[:2] for reading in unpack_json(sent, "out/{device.id}", None).readings] == [(b"out/7", sent)]


@pytest.mark.parametrize(
    ("sent", "level"),
    [(b"0", b"0"), (b"ON", b"ON"), (b"true", b"true"), (b'"a/b"', b"a%2Fb"), (b'{"value": 7}', b"7")],
)
def test_a_bare_payload_has_the_field_value_as_in_a_topic_entry(sent, level):
    assert [reading[:2] for reading in unpack_json(sent, "out/{value}", None).readings] == [(b"out/" + level, sent)]


@pytest.mark.parametrize(
    ("sent", "name"), [(b"ON", "state"), (b"", "value"), (b"\xff", "value"), (b"[1]", "value"), (b'{"v": 1}', "value")]
)
def test_a_payload_without_the_placeholders_field_gives_no_reading(sent, name):
    unpacked = unpack_json(sent, f"out/{{{name}}}", None)
    assert (unpacked.readings, f"{{{name}}} is missing" in unpacked.reason) == ([], True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "reason"),
    [
        ({"values": []}, "no list or object `vals`"),
        ("text", "no list or object `vals`"),
        ({"vals": [{"id": 1}] * 10_001}, "more than 10,000 readings"),
        ({"note": "x" * 500_000, "vals": [{"id": 1}] * 9000}, "repeats too much"),
        ({"note": "x" * 1000, "vals": [{"id": 1}] * 9000}, "twice `limits.max_packet`"),
        ({**dict.fromkeys(range(50_000), 0), "vals": [0] * 9000}, "twice `limits.max_packet`"),
    ],
)
def test_json_that_gives_nothing_or_too_much_is_refused_in_bounded_memory(content, reason):
    sent = json.dumps(content).encode()
    tracemalloc.start()
    unpacked = unpack_json(sent)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (unpacked.readings, reason in unpacked.reason, peak < 20 << 20) == ([], True, True)


@pytest.mark.parametrize(
    ("line", "reading"),
    [
        (
            rb'm,dir=C:\Users s="a\\b\"c\n" 1797570000123456789',
            {"s": 'a\\b"c\\n', "dir": "C:\\Users", "time": NOW_MS + 123},
        ),
        (b"m a=-1.e+2,b=.5,c=0u 1797570001\0", {"a": -100, "b": 0.5, "c": 0, "time": NOW_MS + 1000}),
        (b"m,a=tag a=1i,time=2i -5000000", {"a": 1, "time_": 2, "time": -5}),
        (b'  m s=""', {"s": "", "time": NOW_MS}),
    ],
)
def test_a_line_is_a_reading(line, reading):
    assert readings_of(unpack_lines(line, "out/{measurement}")) == [("out/m", reading)]


INVALID_SHAPES = ["m", "m,a=b", "m,a= x=1", "m x=", "m x=1,", 'm x="a', 'm x="a"b', "m x=1 soon", "m x=1 1 1"]
INVALID_VALUES = ["NaN", "1e999", "1_0", "-1u", "1.5i", "yes", "9223372036854775808i", "\u0661", "0" * 300_000]


@pytest.mark.parametrize("line", INVALID_SHAPES + [f"m x={one}" for one in INVALID_VALUES], ids=lambda line: line[:30])
def test_an_invalid_line_is_counted_and_the_others_go_on(line):
    unpacked = unpack_lines(f"a x=1\n{line}\nb x=2".encode(), "out/{measurement}")
    assert ([topic for topic, _ in readings_of(unpacked)], unpacked.bad_items) == (["out/a", "out/b"], 1)


def test_too_many_lines_are_refused_also_if_they_are_invalid():
    assert "10,000" in unpack_lines(b"x\n" * 500_000).reason


@pytest.fixture
def node():
    node = SparkplugReader()
    node.unpack("NBIRTH/n", payload(metric("t", FLOAT, 1, alias=0), metric("raw", BYTES, None), bd_seq=4, seq=0))
    node.unpack("DBIRTH/n/d", payload(metric("p", INT16, 1, alias=1), seq=1))
    return node


def test_the_will_of_an_earlier_connection_does_not_end_a_node_and_its_devices(node):
    node.unpack("NBIRTH/n", payload(bd_seq=5))
    node.unpack("DBIRTH/n/d", payload(seq=1))
    late = node.unpack("NDEATH/n", payload(bd_seq=4))
    assert (late.readings, late.reason) == ([], "")
    assert readings_of(node.unpack("DDEATH/n/d", payload(seq=2))) == [("out/n/d", OFFLINE)]
    node.unpack("DBIRTH/n/d", payload(seq=3))
    assert readings_of(node.unpack("NDEATH/n", payload(bd_seq=5))) == [("out/n", OFFLINE), ("out/n/d", OFFLINE)]


def test_the_will_of_an_earlier_connection_ends_its_devices_that_have_not_returned(node):
    node.unpack("NBIRTH/n", payload(bd_seq=5))
    node.unpack("DBIRTH/n/back", payload(seq=1))
    node.unpack("DBIRTH/n/gone", payload(seq=2))
    node.unpack("NBIRTH/n", payload(bd_seq=6))
    node.unpack("DBIRTH/n/back", payload(seq=1))
    assert readings_of(node.unpack("NDEATH/n", payload(bd_seq=5))) == [("out/n/gone", OFFLINE)]


@pytest.mark.parametrize(
    ("death", "after_ms", "dead"),
    [
        ("NDEATH/n", 30_000, ["out/n", "out/n/d"]),
        ("NDEATH/n", 30_001, ["out/n"]),
        ("DDEATH/n/d", 30_000, ["out/n/d"]),
        ("DDEATH/n/d", 30_001, []),
    ],
)
def test_a_death_covers_a_device_that_a_rebirth_left_out_unless_it_has_timed_out(node, death, after_ms, dead):
    assert node.unpack("NBIRTH/n", payload(bd_seq=4)).starts_timeout
    unpacked = node.unpack(death, payload(bd_seq=4), after_ms)
    assert (readings_of(unpacked), unpacked.reason) == ([(topic, OFFLINE) for topic in dead], "")
    assert not node.unpack("NBIRTH/n", payload(bd_seq=5), after_ms).starts_timeout


@pytest.mark.parametrize(
    ("values", "step_ms", "is_stopped"),
    [([2, 3, 2, 3, 2], 1250, True), ([2, 3, 4, 5], 9000, False), (range(9), 600, False), ([2] * 9, 9000, False)],
)
def test_five_changes_with_one_timestamp_over_five_seconds_are_a_stopped_clock(node, values, step_ms, is_stopped):
    for step, value in enumerate(values):
        node.unpack("DDATA/n/d", payload(metric("p", INT16, value, time=7)), step * step_ms)
    assert list(node.format.stopped_clocks()) == [b"out/n/d"] * is_stopped
    node.unpack("DDATA/n/d", payload(metric("p", INT16, 1, time=8)), 99_000)
    assert not node.format.stopped_clocks()


def test_a_null_metric_hides_no_stopped_clock(node):
    """Tahu's Python library gives null metrics the current time."""
    node.unpack("DBIRTH/n/d", payload(metric("p", INT16, 9, time=7), metric("t", FLOAT, None)))
    for step in range(5):
        null = metric("t", FLOAT, None, time=100 + step)
        node.unpack("DDATA/n/d", payload(metric("p", INT16, step, time=7), null), step * 2000)
        node.unpack("DDATA/n/d", payload(null), step * 2000)
    assert list(node.format.stopped_clocks()) == [b"out/n/d"]


def test_a_death_counts_if_no_birth_has_its_bd_seq(node):
    """Widespread example code for Python gives the birth one more than the will."""
    assert readings_of(node.unpack("NDEATH/n", payload(bd_seq=3))) == [("out/n", OFFLINE), ("out/n/d", OFFLINE)]


@pytest.mark.parametrize(
    ("topic", "birth"),
    [
        ("NBIRTH/n", payload(bd_seq=5)),
        ("DBIRTH/n/d", b"\xff"),
        ("DBIRTH/n/d", field(4, b"SPBV1.0_COMPRESSED")),
        ("DBIRTH/n/d", payload(metric("a", INT16, 1, alias=1), metric("b", INT16, 1, alias=1))),
    ],
)
def test_old_aliases_end_with_a_birth_of_the_node_and_with_an_invalid_birth(node, topic, birth):
    data = payload(metric(None, INT16, -2, alias=1))
    assert readings_of(node.unpack("DDATA/n/d", data)) == [("out/n/d", {"p": -2, "time": NOW_MS})]
    node.unpack(topic, birth)
    assert "no birth certificate" in node.unpack("DDATA/n/d", data).reason


def test_metrics_without_a_value_are_left_out_and_unknown_ones_are_counted(node):
    left_out = [metric("t", FLOAT, None), metric("t", FLOAT, 2, is_transient=True), metric("t", FLOAT, float("nan"))]
    unknown = [
        metric(None, FLOAT, 2, alias=9),
        metric(None, FLOAT, 2),
        metric("t", STRING, "2"),
        metric("raw", BYTES, b""),
    ]
    unpacked = node.unpack("NDATA/n", payload(metric(None, FLOAT, 21.3, alias=0), *left_out, *unknown))
    assert (readings_of(unpacked), unpacked.bad_items) == ([("out/n", {"t": 21.3, "time": NOW_MS})], 4)


def test_members_of_templates_and_the_names_of_the_sink_become_fields(node):
    def motor(speed):
        return metric("motor", TEMPLATE, [metric("speed", DOUBLE, speed)])

    birth = node.unpack("NBIRTH/n", payload(motor(1.5), metric("time", INT16, 3), metric("online", INT16, 4)))
    assert [one for _, one in readings_of(birth)] == [
        ONLINE,
        {"motor/speed": 1.5, "time_": 3, "online_": 4, "time": NOW_MS},
    ]
    assert readings_of(node.unpack("NDATA/n", payload(motor(2.5), time=7))) == [
        ("out/n", {"motor/speed": 2.5, "time": 7})
    ]


def test_gaps_in_the_sequence_of_a_node_are_counted(node):
    for topic, seq in [("NDATA/n", 2), ("DDATA/n/d", 255), ("NDATA/n", 0), ("NBIRTH/n", 0), ("NDATA/n", 2)]:
        node.unpack(topic, payload(seq=seq))
    assert node.format.counts() == {"sequence_gaps": 2}


def test_huge_sparkplug_payloads_are_refused(node):
    deep = metric("t", FLOAT, 1)
    for _ in range(20):
        deep = metric("m", TEMPLATE, [deep])
    huge = {
        "50,000 metrics": field(2, b"") * 500_000,
        "10,000 readings": payload(*(metric(None, FLOAT, 1, alias=0, time=1 + one) for one in range(10_001))),
        "1,024 characters": payload(metric("x" * 2000, FLOAT, 1)),
        "nested": payload(deep),
    }
    for reason, sent in huge.items():
        unpacked = node.unpack("NDATA/n", sent)
        assert (unpacked.readings, reason in unpacked.reason) == ([], True)


def test_a_birth_without_capacity_is_shown_and_ends_the_one_before(node, monkeypatch):
    monkeypatch.setattr(births, "MAX_BYTES", 1000)
    node.unpack("DBIRTH/n/d", payload(metric("x" * 900, INT16, 1, alias=1)))
    assert "birth certificates exceed" in node.format.problem()
    assert "no birth certificate" in node.unpack("DDATA/n/d", payload(metric(None, INT16, 2, alias=1))).reason


def test_an_ndeath_leaves_out_a_device_that_is_offline_already():
    reader = SparkplugReader()
    for topic in "NBIRTH/n", "DBIRTH/n/retired", "DBIRTH/n/pump", "DDEATH/n/retired":
        reader.unpack(topic, payload(bd_seq=0))
    assert readings_of(reader.unpack("NDEATH/n", payload(bd_seq=0))) == [("out/n", OFFLINE), ("out/n/pump", OFFLINE)]
