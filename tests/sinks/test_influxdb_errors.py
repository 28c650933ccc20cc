"""The errors of InfluxDB 1, 2 and 3."""

import json

import pytest

from highway.forwarding.policy import SendFailure
from highway.sinks.influxdb_errors import failure_of, reason_of, too_old
from highway.sinks.rows import Row


@pytest.mark.parametrize(
    ("status", "reason", "expected"),
    [
        (422, "failure writing points to database: partial write: points beyond retention policy", SendFailure.UNFIT),
        (422, "failure writing points to database: partial write: field type conflict", SendFailure.CORRECTABLE),
        (400, "Please provide either orgID or org", SendFailure.UNAVAILABLE),
        (400, "serde error: missing field `db`", SendFailure.UNAVAILABLE),
        (400, "unable to parse the Authorization header", SendFailure.UNAVAILABLE),
        (500, "engine: cache-max-memory-size exceeded", SendFailure.UNAVAILABLE),
        (413, "", SendFailure.UNFIT),
        (400, "unable to parse 'm f=1': max key length exceeded: 70000 > 65535", SendFailure.UNFIT),
        (400, 'partial write: input field "payload" on measurement "m" is too long, 9 > 8', SendFailure.UNFIT),
        (400, "line protocol parse failed: String is greater than 64KB", SendFailure.UNFIT),
        *(
            (400, reason, SendFailure.CORRECTABLE)
            for reason in (
                "partial write: max-series-per-database exceeded database=plant limit=5 series=5 keys=1 dropped=1",
                "partial write: shard 7 is pending deletion dropped=1 for database: plant",
                "line protocol parse failed: Update to schema would exceed number of columns per table limit of 500",
                "dml handler error: service limit reached: couldn't create columns in table m",
                "line protocol parsing error: invalid column type for column 'gear'",
                "a text of a later version",
                "a text that quotes 'm payload=\"unable to parse the database\"'",
                "",
            )
        ),
        *((status, "", SendFailure.UNAVAILABLE) for status in (401, 403, 404, 429, 503)),
    ],
)
def test_an_error_is_about_the_points_or_about_the_request(status, reason, expected):
    assert failure_of(status, reason_of(reason, is_cut=False)) is expected


@pytest.mark.parametrize(
    ("reason", "offsets"),
    [
        ("partial write: points beyond retention policy dropped=2", [1, 3]),
        ("partial write: dropped 1 points outside retention policy of duration 24h0m0s - oldest point m", [1]),
        (
            (
                "dropped 0 points outside retention policy of duration 168h0m0s and 2 points outside write window - oldest "
                "point m dropped because it violates a Write Window Lower Bound at 1970-01-01T00:00:02.5Z, newest point"
            ),
            [1, 3],
        ),
        ("minimum acceptable timestamp is 1970-01-01T00:00:02.178479165+00:00, but observed timestamp", [1, 3]),
        ("partial write: field type conflict: input field is type float dropped=2", []),
    ],
)
def test_each_version_shows_which_points_are_too_old(reason, offsets):
    rows = [Row("plant", (offset, 1, at, b"a", b"", b""), []) for offset, at in enumerate([4000, 1000, 3000, 2000])]
    assert [row.place[1] for row in too_old(rows, reason)] == offsets


SECRET = "m payload=\"it's 'secret': `secret` \\\"secret\nsecret\""
REASONS = [
    ("couldn't create a table; the limit isn't 6", "couldn't create a table; the limit isn't 6"),
    ("invalid column type for column 'gear', got float", "invalid column type for column 'gear', got float"),
    (f"unable to parse '{SECRET}': it isn't valid", "unable to parse '...': it isn't valid"),
    (f"Found trailing content: `{SECRET}`", "Found trailing content: '...'"),
    (
        f'limit exceeded: tag="site" value={json.dumps(SECRET)} dropped=1',
        "limit exceeded: tag=\"site\" value='...' dropped=1",
    ),
    ("newest point m,site='secret\\ secret at 2200", "newest point '...' at 2200"),
]


@pytest.mark.parametrize(("message", "expected"), REASONS)
def test_the_reason_is_whole_and_quotes_no_payload(message, expected):
    line = {"original_line": SECRET, "line_number": 1, "error_message": message}
    bodies = {
        message: expected,
        json.dumps({"error": message}): expected,
        json.dumps({"code": "invalid", "message": message}): expected,
        json.dumps({"error": "partial write", "data": [line, line]}): f"partial write: {expected}",
    }
    for body, reason in bodies.items():
        assert reason_of(body, is_cut=False) == reason
        assert not [end for end in range(len(body)) if "secret" in reason_of(body[:end], is_cut=True)]
