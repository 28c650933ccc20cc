"""The tables of this folder cover what the broker has, so a new login method or route needs a row."""

import inspect
import re
import typing
from pathlib import Path

import pytest

from highway.broker.access.bans import KINDS
from highway.config import schema
from highway.server.access import login_methods
from highway.server.access.token_logins import TokenLogins
from highway.server.http import application
from tests.server.doors import callers, revocations
from tests.server.doors.limits import LIMITS
from tests.server.doors.logins import LOGINS
from tests.server.doors.routes import ROUTES

DOCS = Path(__file__).parents[3] / "docs"


def subclasses(parent):
    for child in parent.__subclasses__():
        yield child
        yield from subclasses(child)


def test_every_login_method_has_a_visitor():
    methods = {
        method
        for method in subclasses(login_methods.LoginMethod)
        if not inspect.isabstract(method) and not issubclass(method, login_methods.RefusingMethod)
    }
    assert {login.method for login in LOGINS} == methods | {TokenLogins}


def test_every_key_of_auth_has_a_visitor_or_is_no_way_to_log_in():
    others = {key for key in schema.AuthSection.model_fields if not key.startswith(("acl", "plugin_"))}
    others -= {"anonymous", "stored_claims", "topic_prefix"}
    assert {login.section for login in LOGINS} - {None} == others


def test_every_kind_of_ban_is_tried():
    tried = {one.name.split("_")[1] for one in revocations.REVOCATIONS if one.name.startswith("ban_")}
    assert tried == set(KINDS)


def test_every_route_has_a_row():
    served = {f"{method} {re.sub(r':[^}]*', '', pattern)}" for method, pattern, _ in application.ROUTES}
    assert ROUTES.keys() == served | {"GET /", "GET /dashboard/{file}"}


def test_every_kind_of_token_has_a_caller():
    keys = {key for key in schema.HttpSection.model_fields if "token" in key}
    assert {key for key, _ in callers.CALLERS.values()} == keys | {None}
    assert {name for name, (key, _) in callers.CALLERS.items() if key == "tokens"} == set(typing.get_args(schema.Role))


@pytest.mark.parametrize("name", LIMITS)
def test_the_manual_states_each_limit(name):
    limit = LIMITS[name]
    assert limit.sentence in " ".join((DOCS / limit.page).read_text("utf-8").split())
