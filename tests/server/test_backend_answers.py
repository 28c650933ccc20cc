"""Which answers of `auth.backend`'s service are a yes, a no, or no answer."""

import json

import pytest

from highway.config.auth.backend import BackendSection
from highway.server.access.backend_answers import MAX_ANSWER_BYTES, NoAnswerError, verdict_of

OK = {"result": "ok"}
# Denials with the status 200, of EMQX, VerneMQ and mosquitto-go-auth.
DENIALS = [
    {"result": "deny"},
    {"result": "ignore"},
    {"result": "next"},
    {"result": {"error": "not_allowed"}},
    {"Ok": False, "Error": "no"},
    {"result": "deny", "ok": True},
    OK | {"topics": [{"topic": "a/#", "qos": 128}]},
]
CONDITIONS = [
    {"acl": [{"permission": "deny", "action": "all", "topic": "#"}]},
    {"expire_at": 1654254601},
    {"modifiers": {"mountpoint": "tenant"}},
    {"modifiers": {"topic": "other"}},
    {"modifiers": ["topic"]},
    {"topics": [{"topic": "other/#", "qos": 1}]},
    {"topics": []},
    {"topics": ["a/#"]},
]


def verdict(answer, body, status=200, **keys):
    data = (body if isinstance(body, str) else json.dumps(body)).encode()
    try:
        return verdict_of(status, data, BackendSection(answer=answer, **keys), "a/#")
    except NoAnswerError:
        return None


@pytest.mark.parametrize(
    ("answer", "body", "expected"),
    [
        ("json", {"result": "allow", "is_superuser": False, "acl": []}, True),
        ("json", {"Ok": True, "Error": ""}, True),
        ("json", '\ufeff{"result": "ok"}', True),
        ("json", OK | {"topics": [{"topic": "a/#", "qos": 0}], "modifiers": {"topic": "a/#", "qos": 1}}, True),
        ("json", {"result": "error"}, None),
        ("json", {"result": ["allow"]}, None),
        ("json", {"ok": "false"}, None),
        ("json", {"status": "up"}, None),
        ("json", "allow", None),
        ("json", "[" * 60_000, None),
        ("text", "ok\n", True),
        ("text", "allow management", True),
        ("text", "deny wrong password", False),
        ("text", "user is not allowed", False),
        ("text", "", None),
        ("text", {"result": "allow"}, None),
        ("status", "", True),
        ("status", "welcome", True),
        ("status", {"user": 7}, True),
        ("status", {"result": "success"}, True),
        ("status", "deny", False),
        ("status", '"ignore"', False),
        ("status", {"result": False}, False),
        ("status", {"result": "denied"}, None),
        ("status", " " * MAX_ANSWER_BYTES + "deny", None),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_body_is_read_as_answer_says(answer, body, expected):
    assert verdict(answer, body) is expected


@pytest.mark.parametrize("body", DENIALS)
def test_a_denial_with_status_200_is_never_a_yes(body):
    assert [verdict("json", body), verdict("status", body)] == [False, False]


@pytest.mark.parametrize("condition", CONDITIONS)
def test_a_yes_with_a_condition_is_no_answer(condition):
    assert [verdict("json", OK | condition), verdict("status", OK | condition)] == [None, None]


@pytest.mark.parametrize("answer", ["json", "text", "status"])
def test_an_error_status_denies_only_if_it_is_listed(answer):
    assert {verdict(answer, OK, status) for status in (302, 400, 401, 404, 429, 500, 503)} == {None}
    assert verdict(answer, OK, 403) is (False if answer == "status" else None)
    assert [verdict(answer, OK, status, denies=[401]) for status in (401, 403)] == [False, None]


@pytest.mark.parametrize("answer", ["json", "text", "status"])
def test_a_web_page_is_no_answer(answer):
    pages = ["<!DOCTYPE html><p>ok", "\ufeff\n<!-- app --><HTML>", "<?xml version='1.0'?><html>"]
    assert {verdict(answer, page) for page in pages} == {None}


def test_status_204_is_a_yes_of_emqx():
    assert verdict("json", "", 204) is True


@pytest.mark.parametrize("answer", ["json", "text", "status"])
def test_status_204_is_a_no_if_it_is_listed(answer):
    assert verdict(answer, "", 204, denies=[204]) is False
