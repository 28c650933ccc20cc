"""A message is skipped only for an error that lasts, and that is its own."""

import errno

import pytest

from highway.descriptions import UNDESCRIBED, DescribedField, Description
from highway.errors import DiskFullError, StorageError
from highway.readings import bad_messages
from highway.readings.bad_messages import BadMessage, BadMessages
from highway.readings.batched_readings import split
from highway.readings.decoding import Column, Decoder, as_columns, described_columns
from highway.readings.ordinary_payload import ordinary_payload
from highway.sinks.sink import TargetError
from highway.sinks.unpack import sparkplug as sparkplug_format
from tests.fuzz.decoders import SparkplugReader
from tests.harness import sparkplug

RECORDS = [(offset, 0, 1000, b"a", b"", payload) for offset, payload in enumerate([b"1", b"bad", b"3"], 7)]
GOOD = [RECORDS[0], RECORDS[2]]


def sift(trial, bad=None):
    return (bad or BadMessages()).sift("log", RECORDS, trial, UNDESCRIBED)


def failing(error, times=1000):
    """Return a trial that raises an error at the bad payload, some times."""
    left = iter(range(times))

    def trial(records):
        if RECORDS[1] in records and next(left, None) is not None:
            raise error

    return trial


@pytest.mark.parametrize("kind", [ValueError, AssertionError, RecursionError])
def test_only_the_message_that_keeps_failing_is_bad_and_its_content_is_not_quoted(kind):
    result = sift(failing(kind("secret")))
    assert result == (GOOD, [BadMessage("log", 8, f"internal error ({kind.__name__})")])


def test_an_error_that_goes_away_skips_nothing():
    assert sift(failing(ValueError(), times=3)) == (RECORDS, [])


@pytest.mark.parametrize(
    "error", [StorageError("read"), DiskFullError("full"), TargetError("down"), OSError(errno.EMFILE), ImportError()]
)
def test_an_error_from_outside_is_raised(error):
    with pytest.raises(type(error)):
        sift(failing(error))


@pytest.mark.parametrize("kind", [ValueError, RecursionError, MemoryError])
def test_an_error_that_any_message_causes_is_raised(kind, monkeypatch):
    def trial(_):
        raise kind

    monkeypatch.setattr(bad_messages, "MEMORY_PATIENCE_S", 0)
    with pytest.raises(kind):
        sift(trial)


@pytest.mark.parametrize("readings", [None, ".", "data.list", "senml"])
def test_an_ordinary_payload_has_a_time_and_a_value_for_each_field_and_column(readings):
    fields = DescribedField("temp", ("air.t", "t"), "float"), DescribedField("door", "door", "boolean")
    description = Description(fields, time_field="bt" if readings == "senml" else "ts", readings=readings)
    own = Column("note", ("meta", "note"), "text")
    now_ms = 1_790_000_000_000
    message = 0, 0, now_ms, b"a", b"", ordinary_payload(description, [own], now_ms)
    decoder = Decoder([*described_columns((), description), own], description=description)
    (part,) = split(as_columns([message]), description)
    assert decoder.decode(part) == ([now_ms], [[1.5], [True], ["on"]])
    assert decoder.take_faults() == (0, "")


def test_a_memory_error_must_last_while_there_is_enough_memory(monkeypatch):
    bad = BadMessages()
    monkeypatch.setattr(bad_messages, "MEMORY_PATIENCE_S", 3600)
    with pytest.raises(MemoryError):
        sift(failing(MemoryError), bad)
    monkeypatch.setattr(bad_messages, "MEMORY_PATIENCE_S", 0)
    assert sift(failing(MemoryError, times=2), bad) == (RECORDS, [])
    assert sift(failing(MemoryError), bad)[0] == GOOD
    monkeypatch.setattr(bad_messages, "_MEMORY_PER_BYTE", 1 << 60)  # more than any machine has
    with pytest.raises(MemoryError):
        sift(failing(MemoryError), bad)


@pytest.mark.parametrize("kind", ["NBIRTH", "NDATA", "NDEATH"])
def test_a_bad_sparkplug_message_stops_no_other_node(kind, monkeypatch):
    def parse_payload(data, parse=sparkplug_format.parse_payload):
        assert b"poison" not in data
        return parse(data)

    monkeypatch.setattr(sparkplug_format, "parse_payload", parse_payload)
    reader = SparkplugReader()
    bad, good = (sparkplug.payload(sparkplug.metric(name, sparkplug.INT32, 1)) for name in ("poison", "temp"))
    assert reader.unpack(f"{kind}/one", bad).is_bad
    assert reader.unpack("NBIRTH/other", good).readings
