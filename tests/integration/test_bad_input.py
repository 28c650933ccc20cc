"""Malformed packets, invalid configurations, and unusable or damaged data directories must not harm the broker."""

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from highway.storage.disk.layout import encode_format
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.log_reader import StoredRecord, log_range, parse_log_topic, read_log
from tests.harness.publisher import publish_all
from tests.harness.raw_client import RawClient

# Packets that a connected client sends, with the statement of the specification that they violate.
MALFORMED = {
    "packet type 0": "0000",
    "packet type 15": "f000",
    "a second CONNECT [MQTT-3.1.0-2]": packets.connect("again").hex(),
    "CONNACK from a client": "20020000",
    "SUBACK from a client": "9003000100",
    "PINGRESP from a client": "d000",
    "remaining length of five bytes": "30ffffffff01",
    "PUBLISH with QoS 3 [MQTT-3.3.1-4]": "3606000161000178",
    "PUBLISH QoS 0 with DUP [MQTT-3.3.1-2]": "380400016178",
    "PUBLISH shorter than its topic": "3003000561",
    "PUBLISH QoS 1 without packet id": "3203000161",
    "PUBLISH to a wildcard [MQTT-3.3.2-2]": packets.publish("mal/#", b"x").hex(),
    "PUBREL flags [MQTT-3.6.1-1]": "60020001",
    "PUBACK flags [MQTT-2.2.2-2]": "41020001",
    "PUBACK too short": "400100",
    "PUBACK too long": "4003000100",
    "SUBSCRIBE flags [MQTT-3.8.1-1]": "8006000100016100",
    "SUBSCRIBE without filters [MQTT-3.8.3-3]": "82020001",
    "SUBSCRIBE QoS 3 [MQTT-3.8.3-4]": "8206000100016103",
    "SUBSCRIBE reserved bits [MQTT-3.8.3-4]": "8206000100016180",
    "SUBSCRIBE filter longer than the packet": "8206000100096100",
    "UNSUBSCRIBE flags [MQTT-3.10.1-1]": "a0050001000161",
    "UNSUBSCRIBE without filters [MQTT-3.10.3-2]": "a2020001",
    "PINGREQ with a body": "c00100",
    "PINGREQ flags [MQTT-2.2.2-2]": "c100",
    "DISCONNECT with a body": "e00100",
    "DISCONNECT flags [MQTT-3.14.1-1]": "e100",
}


@pytest.mark.parametrize("case", MALFORMED)
def test_a_malformed_packet_closes_the_connection_is_logged_once_and_stores_nothing(
    broker: BrokerProcess, case: str
) -> None:
    before, mark = log_range(broker.port, "mal/x")["high_watermark"], len(broker.stderr)
    client_id = "mal-" + re.sub(r"\W+", "-", case)
    with broker.client(client_id) as client:
        # The broker must ignore later packets in the same segment.
        client.send(bytes.fromhex(MALFORMED[case]) + packets.publish("mal/x", b"after", retain=True))
        assert client.expect_closed() == []
    broker.wait_for_line(re.escape(client_id), since=mark)
    with broker.client("mal-check") as client:
        client.subscribe(("mal/#", 0))
        assert client.waiting_messages() == []
    assert log_range(broker.port, "mal/x")["high_watermark"] == before
    assert len(broker.lines(re.escape(client_id), since=mark)) == 1


MALFORMED_FIRST = {
    "no CONNECT first [MQTT-3.1.0-1]": "c000",
    "PUBLISH first": "3006000361006278",
    "HTTP": b"GET / HTTP/1.1\r\n\r\n".hex(),
    "TLS ClientHello": "1603010200010001fc0303",
    "wrong protocol name": packets.packet(0x10, packets.text("MQTX") + bytes([4, 2, 0, 60]) + packets.text("a")).hex(),
    "CONNECT reserved flag [MQTT-3.1.2-3]": "100d00044d51545404030000000161",
    "CONNECT flags in the first byte": "110d00044d51545404020000000161",
    "will QoS 3 [MQTT-3.1.2-14]": "100d00044d515454041e0000000161",
    "will QoS without will [MQTT-3.1.2-13]": "100d00044d515454040a0000000161",
    "will retain without will [MQTT-3.1.2-15]": "100d00044d51545404220000000161",
    "password without user name [MQTT-3.1.2-22]": "101000044d51545404420000000161000170",
    "CONNECT longer than its fields": "100e00044d5154540402000000016100",
    "CONNECT cut short": "100b00044d5154540402000000",
    "a CONNECT of 200 MB": "10ffffff5f",
}


@pytest.mark.parametrize("case", MALFORMED_FIRST)
def test_a_malformed_first_packet_closes_the_connection_without_a_session(broker: BrokerProcess, case: str) -> None:
    mark = len(broker.stderr)
    with RawClient(broker.port) as client:
        port = client.socket.getsockname()[1]
        client.send(MALFORMED_FIRST[case])
        seen = client.expect_closed()
        assert all(first_byte == 0x20 and body[1] != 0 for first_byte, body in seen)
    broker.wait_for_line(f":{port}\\b", since=mark)
    assert len(broker.lines(f":{port}\\b", since=mark)) == 1


def test_an_unknown_protocol_level_is_answered_with_return_code_1(broker: BrokerProcess) -> None:
    with RawClient(broker.port) as client:
        client.send("100d00044d51545403020000000161")
        client.expect_bytes("20020001")  # [MQTT-3.1.2-2]
        client.expect_closed()


def test_a_packet_above_the_size_limit_closes_the_connection_before_its_body_is_read(broker: BrokerProcess) -> None:
    with broker.client("too-large") as client:
        client.send(b"\x30" + packets.remaining_length(200 * 1024 * 1024) + b"\0\1a")
        client.expect_closed()
    rss = broker.rss_bytes()
    with broker.client("too-large") as client:
        client.send(b"\x30" + packets.remaining_length(2 * 1024 * 1024) + b"\0\1a")
        client.expect_closed()
    assert broker.rss_bytes() - rss < 10 * 1024 * 1024


def test_malformed_packets_of_others_do_not_affect_a_client(broker: BrokerProcess) -> None:
    with broker.client("steady") as steady, broker.client("steady-publisher") as publisher:
        steady.subscribe(("steady/#", 1))
        for case in MALFORMED.values():
            RawClient(broker.port).send(case)
            with broker.client("faulty") as faulty:
                faulty.send(case)
        publisher.publish("steady/x", b"undisturbed")
        assert steady.message().payload == b"undisturbed"


def test_a_directory_in_use_is_refused_with_the_process_id(own_broker: BrokerProcess) -> None:
    own_broker.start()
    assert own_broker.process is not None
    pid = own_broker.process.pid
    second = BrokerProcess(own_broker.directory)
    second.spawn()
    assert second.wait() == 6
    assert str(pid) in "\n".join(second.stderr)
    with own_broker.client("first-still-works") as client:
        client.publish("safe/x", b"x")


def test_a_data_directory_can_be_used_at_once_after_a_kill(own_broker: BrokerProcess) -> None:
    own_broker.start()
    for _ in range(3):
        own_broker.restart()


def test_a_newer_format_is_refused_without_changing_anything(own_broker: BrokerProcess) -> None:
    own_broker.start()
    own_broker.stop()
    (own_broker.data / "FORMAT").write_bytes(encode_format(99))
    before = contents(own_broker.data)
    own_broker.spawn()
    assert own_broker.wait() == 1
    assert "99" in own_broker.stderr[-1] + own_broker.stderr[-2]
    after = contents(own_broker.data)
    assert {path: data for path, data in after.items() if path != "LOCK"} == {
        path: data for path, data in before.items() if path != "LOCK"
    }


def contents(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_a_data_directory_that_can_not_be_created_is_refused(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("a file where the directory should be")
    broker = BrokerProcess(tmp_path)
    broker.spawn()
    assert broker.wait() == 1
    assert str(tmp_path / "data") in "\n".join(broker.stderr)
    assert "Traceback" not in "\n".join(broker.stderr)


@pytest.mark.skipif(os.geteuid() == 0, reason="root writes where the mode forbids it")
def test_a_directory_without_write_permission_is_refused(tmp_path: Path) -> None:
    tmp_path.joinpath("data").mkdir(mode=0o500)
    broker = BrokerProcess(tmp_path)
    broker.spawn()
    assert broker.wait() == 1
    assert "can't be written" in "\n".join(broker.stderr)


def test_a_port_in_use_is_refused(own_broker: BrokerProcess, tmp_path: Path) -> None:
    own_broker.start()
    second = BrokerProcess(tmp_path)
    second.port = own_broker.port
    second.write_config({})
    second.spawn()
    assert second.wait() == 1
    text = "\n".join(second.stderr)
    assert str(own_broker.port) in text
    assert "Traceback" not in text


BAD_YAML = """\
listeners:
  local: {bind: 127.0.0.1, port: 99999}
topics:
  - {topic: a/#, log: a, durabilty: SAFE}
  - {topic: b/#, log: b, retention: 7}
  - {topic: c/#/d, log: c}
  - topic: #
    log: d
"""


def test_an_invalid_configuration_prevents_the_start_and_lists_every_error_with_its_line(tmp_path: Path) -> None:
    broker = BrokerProcess(tmp_path)
    broker.config.write_text(f"data_dir: {broker.data}\n" + BAD_YAML)
    broker.spawn()
    assert broker.wait() == 2
    lines = [match[1] for line in broker.stderr if (match := re.search(r"highway\.yaml:(\d+):\d+:", line))]
    assert set(lines) >= {"3", "5", "6", "7", "8"}
    assert not broker.data.exists()


# Damaged segments. They are small, and the payloads can't be compressed, so that there are many.
DAMAGE_TOPICS = [
    {"topic": "dmg/#", "log": "dmg", "segment_bytes": "64KiB", "flush_bytes": "16KiB"},
    {"topic": "safe/#", "log": "safe", "durability": "SAFE"},
]


def broker_with_segments(directory: Path) -> tuple[BrokerProcess, list[StoredRecord]]:
    """Return a stopped broker whose log `dmg` has several segments, and the stored records."""
    broker = BrokerProcess(directory, topics=DAMAGE_TOPICS)
    with broker:
        publish_all(broker.port, "dmg/x", [b"%d " % number + os.urandom(500).hex().encode() for number in range(1000)])
        with broker.client("keeps", clean=False) as client:
            client.subscribe(("safe/#", 1))
            client.publish("safe/kept", b"kept", retain=True)
            client.messages(1)
            client.disconnect()
        records = read_all(broker)
        # The end marker of that read may be in a new segment, so add more records to it.
        last = [b"%d last" % number for number in range(50)]
        publish_all(broker.port, "dmg/x", last)
        base = log_range(broker.port, "dmg/x")["high_watermark"] - len(last)
        return broker, records + [StoredRecord(base + place, "dmg/x", payload) for place, payload in enumerate(last)]


def read_all(broker: BrokerProcess) -> list[StoredRecord]:
    return read_log(broker.port, "dmg/#")


def segments(broker: BrokerProcess) -> list[Path]:
    (folder,) = (path for path in (broker.data / "logs").iterdir() if path.name.startswith("dmg-"))
    return sorted(folder.glob("*.log"))


def overwrite(path: Path, start: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(start)
        file.write(data)


def flip_in_the_middle(broker: BrokerProcess) -> None:
    path = segments(broker)[0]
    middle = path.stat().st_size // 2
    overwrite(path, middle, bytes([path.read_bytes()[middle] ^ 0xFF]))


def zero_a_whole_segment(broker: BrokerProcess) -> None:
    path = segments(broker)[1]
    overwrite(path, 0, bytes(path.stat().st_size))


def zero_the_tail_of_the_last(broker: BrokerProcess) -> None:
    path = segments(broker)[-1]
    size = path.stat().st_size
    overwrite(path, size - size // 3, bytes(size // 3))


def truncate_a_segment(broker: BrokerProcess) -> None:
    path = segments(broker)[1]
    os.truncate(path, path.stat().st_size // 2)


def delete_a_segment(broker: BrokerProcess) -> None:
    segments(broker)[1].unlink()


DAMAGE: dict[str, Callable[[BrokerProcess], None]] = {
    "a flipped byte": flip_in_the_middle,
    "a segment of zeros": zero_a_whole_segment,
    "a tail of zeros": zero_the_tail_of_the_last,
    "a segment cut in half": truncate_a_segment,
    "a segment that is gone": delete_a_segment,
}


@pytest.mark.sampled
@pytest.mark.parametrize("case", DAMAGE)
def test_a_damaged_segment_loses_only_its_range_which_is_reported(tmp_path: Path, case: str) -> None:
    broker, before = broker_with_segments(tmp_path)
    assert len(segments(broker)) >= 3
    DAMAGE[case](broker)
    mark = len(broker.stderr)
    with broker:
        after = read_all(broker)
        assert set(after) < set(before), "records must be missing, and no others may appear"
        assert [record.offset for record in after] == sorted(record.offset for record in after)
        missing = sorted({record.offset for record in before} - {record.offset for record in after})
        check_reported_ranges(broker, missing, after, mark)
        with broker.client("fetches") as client:
            assert client.subscribe((f"$fetch/{missing[0]}/dmg/x", 0)) == [0x80]
            assert client.subscribe((f"$fetch/{after[0].offset}/dmg/x", 0)) == [0]
            assert client.message().payload == after[0].payload
        publish_all(broker.port, "dmg/x", [b"new"])
        assert read_log(broker.port, "dmg/#", start=str(before[-1].offset + 1))[-1].payload == b"new"


def check_reported_ranges(broker: BrokerProcess, missing: list[int], survivors: list[StoredRecord], mark: int) -> None:
    """Check that the ranges in the log lines contain every missing offset and no existing one."""
    assert missing
    wait_until(
        lambda: set(missing) <= reported_offsets(broker, mark), what=f"a report of {missing[0]} to {missing[-1]}"
    )
    wrong = reported_offsets(broker, mark).intersection(record.offset for record in survivors)
    assert not wrong, "reported_offsets, and there:\n" + "\n".join(broker.stderr[mark:])


def reported_offsets(broker: BrokerProcess, mark: int) -> set[int]:
    offsets: set[int] = set()
    for line in broker.lines(r"log '?dmg'?", since=mark):
        for first, last in re.findall(r"offsets (\d+) to (\d+)", line):
            offsets.update(range(int(first), int(last) + 1))
    return offsets


def damage_indexes(broker: BrokerProcess) -> None:
    for path in broker.data.rglob("*.idx"):
        overwrite(path, 0, os.urandom(path.stat().st_size))


def delete_indexes(broker: BrokerProcess) -> None:
    for path in broker.data.rglob("*.idx"):
        path.unlink()


def add_unknown_files(broker: BrokerProcess) -> None:
    for folder in (broker.data, *(path for path in broker.data.rglob("*") if path.is_dir())):
        (folder / "stray.tmp").write_bytes(b"half")
        (folder / "README").write_bytes(b"put here by somebody")


def damage_one_checkpoint(broker: BrokerProcess) -> None:
    newest = max(broker.data.glob("CHECKPOINT.*"), key=lambda path: path.stat().st_mtime_ns)
    overwrite(newest, 0, bytes(newest.stat().st_size))


HARMLESS: dict[str, Callable[[BrokerProcess], None]] = {
    "damaged indexes": damage_indexes,
    "no indexes": delete_indexes,
    "strange files": add_unknown_files,
    "one checkpoint slot of zeros": damage_one_checkpoint,
}


@pytest.mark.sampled
@pytest.mark.parametrize("case", HARMLESS)
def test_damage_to_files_that_can_be_rebuilt_loses_nothing(tmp_path: Path, case: str) -> None:
    broker, before = broker_with_segments(tmp_path)
    HARMLESS[case](broker)
    with broker:
        assert read_all(broker) == before
        with broker.client("keeps", clean=False) as client:
            assert client.session_present


def test_a_damaged_byte_of_the_synced_journal_loses_only_its_frame(tmp_path: Path) -> None:
    storage: dict[str, Any] = {"checkpoint_interval": "1h", "checkpoint_bytes": "1GiB"}
    broker = BrokerProcess(tmp_path, topics=[{"topic": "dmg/#", "log": "dmg", "durability": "SAFE"}], storage=storage)
    broker.start()
    with broker.client("one-by-one") as client:  # waits for each PUBACK, so each has its own frame
        for number in range(50):
            client.publish("dmg/x", b"%d " % number + bytes(100))
    before = read_all(broker)
    broker.kill()
    journal = max((broker.data / "journal").glob("*.wal"), key=lambda path: path.read_bytes().count(b"dmg/x"))
    data = journal.read_bytes()
    overwrite(journal, data.index(b"dmg/x25 " + bytes(100)), b"DMG")
    mark = len(broker.stderr)
    with broker:
        after = read_all(broker)
        assert set(after) <= set(before)
        missing = sorted({record.offset for record in before} - {record.offset for record in after})
        assert missing == [25], "only the message in the damaged frame may be lost"
        check_reported_ranges(broker, missing, after, mark)


def test_a_torn_journal_is_truncated_without_an_error(tmp_path: Path) -> None:
    broker = BrokerProcess(tmp_path, topics=DAMAGE_TOPICS)
    broker.start()
    publish_all(broker.port, "dmg/x", [b"%d" % number for number in range(10)])
    before = read_all(broker)
    broker.kill()
    with broker:
        assert read_all(broker) == before
        with broker.client("log") as client:
            client.subscribe(("$log/earliest/+/dmg/x", 0))
            message = client.message()
            assert parse_log_topic(message.topic, message.payload) == before[0]
