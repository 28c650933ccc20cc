"""Decide whether an InfluxDB error concerns the whole database, one topic, or one message.

InfluxDB answers 400 or 422 to a bad URL, a reached limit and a bad point alike, so only the text tells them apart. Each
version has its own wording. After an unknown text, the point waits with its topic, which loses nothing and stops no
other.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from http import HTTPStatus

from highway.forwarding.policy import SendFailure
from highway.foundations.record_fields import COMMIT_MS

from .rows import Row

_BAD_POINT = re.compile(
    r"""
    unable\ to\ parse | is\ too\ long | invalid\ unicode  # InfluxDB 1 and 2
    | (beyond|outside)\ (of\ the\ )?retention
    # The parser of InfluxDB 3. Its heading "parsing failed" proves nothing, because it also precedes limits.
    | could\ not\ parse | error\ parsing\ line | generic\ parsing\ error | string\ is\ greater\ than
    | invalid\ measurement | no\ fields\ were | tag\ set\ malformed | end\ with\ a\ backslash
    | expected\ (at\ least\ one\ space|tag\ key|tag\ value) | timestamp.{,40}out\ of\ range
    """,
    re.IGNORECASE | re.VERBOSE,
)
_ABOUT_REQUEST = re.compile(r"database|bucket|\borg|\bdb\b|precision|header|https|<html", re.IGNORECASE)
# An error about some points may name their database too, as in "max-series-per-database limit exceeded".
_ABOUT_POINTS = re.compile(
    "partial write|line protocol|parsing failed|points? |limit|exceed|conflict|column|table", re.IGNORECASE
)
# For points that are too old, InfluxDB 1 and 2 report a count, and InfluxDB 3 Cloud reports the oldest accepted time.
_OLD_COUNT = re.compile(r"(?:beyond retention policy dropped=|dropped (?=\d+ points outside retention policy))(\d+)")
_OLDEST_TIME = re.compile(
    r"(?:minimum acceptable timestamp is|Write Window Lower Bound at) (\d{4}-\d\d-\d\dT[\d:.]+(?:Z|[+-]\d\d:\d\d))"
)

# A JSON parser can't be used, because the answer may be cut short.
_JSON_MEMBER = re.compile(r'"(?P<key>\w+)"\s*:\s*"(?P<text>(?:[^"\\]++|\\u\w{4}|\\[^u])*+)(?P<end>"?)')
_MESSAGE_KEYS = ("error", "message", "error_message")
# InfluxDB doesn't escape quotation marks in the input that it quotes, so a quotation extends to the last mark.
_INPUT = r"""
    (?P<name>\b(?:column|field|family|table|parameter)\ ['`][\w.-]+['`])  # no input, so it is kept
    | (?<!\w)(?P<mark>['`]) {quotation}  # a mark within a word is an apostrophe
    | (?:(?<=value[=\ ])|(?<=unicode:\ )) "(?:[^"\\]|\\.)*+"?  # a value in Go's syntax
    | (?<=(?:old|new)est\ point\ ) (?:\\.|\S)++  # a series key
"""
_INPUT_IN_WHOLE_TEXT = re.compile(_INPUT.format(quotation=r"(?:.*(?P=mark)(?!\w)|.*)"), re.DOTALL | re.VERBOSE)
_INPUT_IN_CUT_TEXT = re.compile(_INPUT.format(quotation=".*"), re.DOTALL | re.VERBOSE)


def reason_of(body: str, *, is_cut: bool) -> str:
    """Return an answer's error messages as one line, without the input that they quote: the broker logs no payloads."""
    messages = _json_messages(body) if body.startswith("{") else [(body, is_cut)]
    reasons = (_without_input(text, is_cut=lacks_end) for text, lacks_end in messages)
    return " ".join(": ".join(dict.fromkeys(reasons)).split())


def _json_messages(body: str) -> Iterator[tuple[str, bool]]:
    """Yield each error message in a JSON document, and whether its end is missing."""
    for member in _JSON_MEMBER.finditer(body):
        if member["key"] in _MESSAGE_KEYS:
            with suppress(ValueError):
                text = json.loads(f'"{member["text"]}"', strict=False)
                yield text.encode(errors="replace").decode(), not member["end"]  # JSON allows lone surrogates


def _without_input(text: str, *, is_cut: bool) -> str:
    pattern = _INPUT_IN_CUT_TEXT if is_cut else _INPUT_IN_WHOLE_TEXT
    return pattern.sub(lambda found: found["name"] or "'...'", text)


def too_old(rows: Sequence[Row], reason: str) -> list[Row]:
    """Return the rows that are too old according to InfluxDB's error message `reason`."""
    if (found := _OLD_COUNT.search(reason)) and (count := int(found[1])):
        return sorted(rows, key=lambda row: row.record[COMMIT_MS])[:count]
    if found := _OLDEST_TIME.search(reason):
        oldest_ms = datetime.fromisoformat(found[1]).timestamp() * 1000
        return [row for row in rows if row.record[COMMIT_MS] < oldest_ms]
    return []


def failure_of(status: int, reason: str) -> SendFailure:
    """Classify an InfluxDB error. An error that isn't caused by individual points gives UNAVAILABLE."""
    if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        return SendFailure.UNFIT
    if status not in (HTTPStatus.BAD_REQUEST, HTTPStatus.UNPROCESSABLE_ENTITY):
        return SendFailure.UNAVAILABLE
    if _ABOUT_REQUEST.search(reason) and not _ABOUT_POINTS.search(reason):
        return SendFailure.UNAVAILABLE
    return SendFailure.UNFIT if _BAD_POINT.search(reason) else SendFailure.CORRECTABLE
