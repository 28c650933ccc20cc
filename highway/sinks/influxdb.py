"""Write to InfluxDB with its line protocol over HTTP.

InfluxDB overwrites a point that has the same timestamp, measurement and tags, so a retry creates no duplicate. This
requires timestamps that are repeatable, and that differ between messages. Highway's times have only milliseconds, so
the last six digits of the nanosecond timestamp are taken from the offset. If several readings of a message have the
same time, each further reading adds `_READING_STEP_NS` to those digits.
"""

import re
from base64 import b64encode
from collections.abc import Sequence
from functools import lru_cache
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

from highway.config.forwarders.sinks import SinkSection
from highway.forwarding.policy import SendFailure

from .influxdb_errors import failure_of, reason_of, too_old
from .posting import Answer, PostingTarget
from .rows import Row
from .sink import RefusedError, TargetError

_MAX_REASON = 250
# Separates the readings of one message that have the same millisecond. The step's multiples modulo 1,000,000 are all
# different, and the first few are far apart, so they don't collide with the points of neighbouring messages.
_READING_STEP_NS = 618_033
_V3_PATH = "/api/v3/"


class InfluxdbTarget(PostingTarget):
    """An HTTP connection to InfluxDB."""

    kind = "influxdb"
    content_type = "text/plain; charset=utf-8"

    def __init__(self, section: SinkSection) -> None:
        assert section.influxdb is not None
        url = urlsplit(section.influxdb.url)
        # Drop `precision`: the sink sends nanoseconds (InfluxDB's default), but copied URLs often specify seconds.
        parameters = [each for each in url.query.split("&") if not each.startswith("precision=")]
        super().__init__(section, section.influxdb, url._replace(query="&".join(parameters)).geturl())
        self._path = url.path

    def _authorization(self, token: str) -> str:
        if "/api/" not in self._path and ":" in token:  # InfluxDB 1 accepts "Token USER:PASSWORD" only from 1.8 on
            return f"Basic {b64encode(token.encode()).decode()}"
        return f"{'Bearer' if _V3_PATH in self._path else 'Token'} {token}"

    def _encode(self, rows: Sequence[Row]) -> bytes:
        return encode_lines(rows, self._section)

    def _check(self, answer: Answer, rows: Sequence[Row]) -> None:
        if answer.status == HTTPStatus.NO_CONTENT:
            return
        if answer.status < HTTPStatus.BAD_REQUEST:  # any other 2xx or 3xx means that a web page or proxy answered
            hint = "`url` needs the path for writes, such as /api/v2/write"
            raise TargetError(f"the answer is {answer.status}, and InfluxDB answers a write with 204", hint)
        # Hide the URL's secrets again, because JSON escapes may have disguised them.
        reason = self._masked_url.hide_in(reason_of(answer.text, is_cut=answer.is_cut))
        if old := too_old(rows, reason):  # the status is 400, 403, 422 or 500, depending on the version
            raise RefusedError("the points are older than InfluxDB's retention allows", SendFailure.UNFIT, old)
        text = f"InfluxDB answers {answer.status}: {reason[:_MAX_REASON] or answer.phrase}"
        failure = failure_of(answer.status, reason)
        raise TargetError(text) if failure is SendFailure.UNAVAILABLE else RefusedError(text, failure)


def encode_lines(rows: Sequence[Row], section: SinkSection) -> bytes:
    """Return the rows as points: MEASUREMENT,TAG=VALUE,... FIELD=VALUE,... TIME."""
    assert section.influxdb is not None
    tags = {number for number, name in enumerate(section.columns) if name in section.influxdb.tags}
    names = list(section.columns)
    escape = _escape_for_v3 if _V3_PATH in urlsplit(section.influxdb.url).path else _escape
    lines = []
    earlier: dict[tuple[str, int, int], int] = {}  # counts the readings that share a (log, offset, time)
    for log, record, values, _, _ in rows:
        offset, _, time_ms, topic, _, payload = record
        measurement = escape(section.influxdb.measurement or log).replace("\\=", "=")  # '=' is escaped only in tags
        series = [measurement, f"topic={escape(topic.decode(errors='replace'))}"]
        fields = []
        for number, value in enumerate(values):
            if number in tags:
                if value not in (None, ""):
                    series.append(f"{names[number]}={escape(str(value))}")
            elif value is not None:
                fields.append(f"{names[number]}={_field(value)}")
        if section.has_payload:
            fields.append(_payload(payload))
        repetition = earlier[log, offset, time_ms] = earlier.get((log, offset, time_ms), -1) + 1
        time_ns = time_ms * 1_000_000 + (offset + repetition * _READING_STEP_NS) % 1_000_000
        lines.append(f"{','.join(series)} {','.join(fields)} {time_ns}\n")
    return "".join(lines).encode(errors="replace")


def _payload(payload: bytes) -> str:
    """Return the payload as a text field, or in Base64 if it isn't UTF-8: the line protocol has no binary type."""
    try:
        return f"payload={_field(payload.decode())}"
    except UnicodeDecodeError:
        return f'payload_bytes="{b64encode(payload).decode()}"'


@lru_cache(65_536)
def _escape(text: str) -> str:
    """Escape a name or tag value for InfluxDB 1 and 2, in which a backslash can't be escaped, and needn't be."""
    return re.sub(r"[,= ]", r"\\\g<0>", _representable(text))


@lru_cache(65_536)
def _escape_for_v3(text: str) -> str:
    """Escape a name or tag value for InfluxDB 3, which reads two backslashes as one.

    A tab ends the value, and has no escape, so it becomes a space. But the parser keeps an unknown escape as it is, so
    a backslash with a tab needs no change.
    """
    text = re.sub(r"(?<!\\)\t", " ", _representable(text))
    return re.sub(r"[,= ]|\\(?!\t)", r"\\\g<0>", text)


def _representable(text: str) -> str:
    """Replace what no version accepts in a name: a line break becomes a space, and a trailing backslash '/'."""
    text = text[:-1] + "/" if text.endswith("\\") else text
    return text.replace("\n", " ").replace("\r", " ")


def _field(value: Any) -> str:
    match value:
        case bool():
            return "true" if value else "false"
        case int():
            return f"{value}i"
        case float():
            return repr(value)
    return '"' + str(value).replace("\\", "\\\\").replace('"', '\\"') + '"'
