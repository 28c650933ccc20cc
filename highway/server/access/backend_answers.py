"""Read the answers of `auth.backend`'s web service.

Only a clear answer is a decision. So neither an outage nor a wrong URL or API key tells a device that its password is
wrong, or drops a message.

    a status in `denies`                                 no
    a status from 200 to 299                             `answer` says how to read the body; a no in it always counts
    another status, a web page, a yes with conditions    no answer

Errors never quote the body, because a service may echo the request.
"""

import codecs
import json
import re
from http import HTTPStatus
from typing import Any

from highway.config.auth.backend import BackendSection

MAX_ANSWER_BYTES = 64 * 1024
_PAGE = re.compile(rb"<(!doctype html|html|head|body|title|meta|script)\b")
_YES_RESULTS = ("allow", "ok")
# With `ignore` and `next`, EMQX and VerneMQ ask their next source. Here, the backend is the last one.
_NO_RESULTS = ("deny", "ignore", "next")
# Keys with which a yes restricts or redirects the client. To ignore one would allow more than the service has.
_CONDITIONS = ("acl", "expire_at")
_MODIFIERS = ("mountpoint", "client_id", "subscriber_id", "username", "topic", "topics", "payload")
_FIRST_FAILURE_CODE = 128  # of a SUBACK


class NoAnswerError(Exception):
    """The service has not decided. The message says why and what to do, and contains no secret."""


def verdict_of(status: int, body: bytes, section: BackendSection, topic: str = "") -> bool:
    """Return whether an answer allows the request, which may be about `topic`. Raises NoAnswerError."""
    if status in section.denying_statuses:
        return False
    if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
        raise NoAnswerError(f"HTTP status {status}; {_advice_for(status)}")
    body = body.removeprefix(codecs.BOM_UTF8)
    text = body.strip().lower()
    if text.startswith(b"<") and _PAGE.search(text):  # a web application serves its start page at any path
        raise NoAnswerError("the answer is a web page; check `url`")
    if len(body) > MAX_ANSWER_BYTES:
        raise NoAnswerError(f"the answer is longer than {MAX_ANSWER_BYTES // 1024} KiB; check `url`")
    found = _json_object(body)
    if found is not None and section.answer == "text":
        raise NoAnswerError("the answer is JSON, but `answer` is `text`; check `url` and `answer`")
    if found is not None and found.keys() & {"result", "ok"}:
        return _says_yes(found, section) and _grants(found, topic)
    if section.answer == "json" and status != HTTPStatus.NO_CONTENT:
        raise NoAnswerError("the answer is no JSON object with `result` or `ok`; check `url` and `answer`")
    words = text.strip(b'"').decode(errors="replace").split()
    if section.answer != "text":
        return not words or words[0] not in _NO_RESULTS
    if not words:
        raise NoAnswerError("the answer is empty, but `answer` is `text`; check `url` and `answer`")
    # RabbitMQ's services append tags to `allow`. Those of mosquitto-go-auth say no with any error message.
    return words == ["ok"] or words[0] == "allow"


def _advice_for(status: int) -> str:
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return "check the service"
    if status >= HTTPStatus.BAD_REQUEST:
        return (
            "check `url`, `fields` and the API key in `headers`; add the status to `denies` only if it always means no"
        )
    return "check `url`"


def _json_object(body: bytes) -> dict[str, Any] | None:
    """Return the object in a body, with its keys in lower case: mosquitto-go-auth also accepts `Ok`."""
    try:
        found = json.loads(body)
    except ValueError, RecursionError:
        return None
    return {key.lower(): value for key, value in found.items()} if isinstance(found, dict) else None


def _says_yes(found: dict[str, Any], section: BackendSection) -> bool:
    result, ok = found.get("result"), found.get("ok")
    is_error = isinstance(result, dict) and "error" in result
    if ok is False or result is False or result in _NO_RESULTS or is_error:
        return False
    if ok is True or result in _YES_RESULTS:
        return True
    if section.answer == "status" and (result is True or result == "success"):
        return True
    raise NoAnswerError("`result` or `ok` in the answer is neither a yes nor a no; check `url` and the service")


def _grants(found: dict[str, Any], topic: str) -> bool:
    """Return whether a yes holds for `topic`. VerneMQ's services deny a filter with a yes that has QoS 128."""
    try:
        modifiers = found.get("modifiers") or {}
        conditions = [key for key in _CONDITIONS if found.get(key)]
        conditions += [key for key in _MODIFIERS if modifiers.get(key) and (key, modifiers[key]) != ("topic", topic)]
        is_granted = {one["topic"]: one["qos"] < _FIRST_FAILURE_CODE for one in found.get("topics") or ()}
    except AttributeError, KeyError, TypeError:
        raise NoAnswerError("`modifiers` or `topics` in the answer has an unknown form; check the service") from None
    if "topics" in found and (topic or is_granted) and is_granted.keys() != {topic}:
        conditions.append("topics")
    if conditions:
        raise NoAnswerError(f"Highway can't apply `{conditions[0]}` of the answer; have the service leave it out")
    return all(is_granted.values())
