"""An export converts whole columns, with the same result as for single values."""

import random

import pytest

from highway.exporting.csv_text import encode_columns, encode_rows
from highway.exporting.rows import columns_of
from highway.foundations.log_lines import rfc3339
from highway.readings.decoding import COMMIT_TIME, Decoder


@pytest.mark.slow
@pytest.mark.parametrize("verbatim", [False, True])
def test_columns_are_encoded_as_their_rows_are(verbatim):
    columns = [[1, 1.0, -0.0, 1e22], ["=a", None, True, 'b"'], [1, True, 1.0, "1"], [[1], {"a": None}, "-1", None]]
    rows = zip(*columns, strict=True)
    assert encode_columns(columns, verbatim=verbatim) == encode_rows(rows, verbatim=verbatim)


def test_times_within_one_second_keep_their_milliseconds():
    rng = random.Random(0)
    times = [base + rng.randrange(-2000, 2000) for base in (0, 1_800_000_000_000) for _ in range(50)]
    records = [(0, 0, time_ms, b"a", b"", b"") for time_ms in times]
    assert columns_of(records, Decoder(time_field=COMMIT_TIME))["time"] == list(map(rfc3339, times))
