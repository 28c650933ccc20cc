"""A field whose `path` is a list."""

import json

import pytest

from highway.config.forwarders.sinks import ColumnSection, SinkSection
from highway.descriptions import DescribedField, Description
from highway.readings.block_encoding import encode_block
from highway.readings.blocks import Block
from highway.readings.decoding import (
    Decoder,
    FieldReader,
    as_columns,
    described_columns,
    listed_fields,
    location_of,
    units_of,
)
from highway.sinks.rows import RowMaker

PATHS = ("temperature", "air.t", "value")
DESCRIPTION = Description((DescribedField("temp", PATHS, "float"),))


@pytest.mark.parametrize(
    ("contents", "expected"),
    [
        ([{"air": {"t": 1}}, {"air": {"t": 2}}], [1, 2]),
        ([{"air": {"t": 1}}, {"temperature": 2}, 3, {}], [1, 2, 3, None]),
        ([{"air": {"t": 1}, "temperature": 0}, {"air": {"t": 2}, "temperature": None}], [0, 2]),
        ([{"other": 1}], [None]),
    ],
)
def test_the_first_present_path_counts_in_messages_and_in_blocks(contents, expected):
    messages = as_columns([(0, 0, 0, b"t", b"", json.dumps(content).encode()) for content in contents])
    decoder = Decoder(described_columns((), DESCRIPTION), description=DESCRIPTION)

    assert decoder.decode(messages).values == [expected]
    assert list(map(FieldReader("temp", DESCRIPTION).find, contents)) == expected
    assert Block(encode_block(range(len(contents)), contents)).values(location_of(PATHS)) == expected


def test_no_path_of_the_list_is_offered_as_another_field():
    assert dict(listed_fields({"temperature": 1, "air": {"t": 2, "p": 3}}, DESCRIPTION)) == {"air.p": 3}


def test_the_senml_unit_is_that_of_the_present_path():
    pack = [{"n": "air.t", "u": "Cel", "v": 1}]
    assert units_of(pack, DESCRIPTION)["temp"] == FieldReader("temp", DESCRIPTION).sent_unit(pack) == "Cel"


def test_a_sink_reads_each_path():
    section = SinkSection(topics=["#"], columns={"temp": ColumnSection(type="float")})
    records = [(0, 1, 5, b"t", b"", b'{"air": {"t": 1}}'), (1, 1, 5, b"t", b"", b'{"temperature": 2}')]
    rows, _, _ = next(RowMaker(section, lambda record: record, lambda _: DESCRIPTION).portions({"log": records}))
    assert [row.values for row in rows] == [[1], [2]]
