"""The two sites, which the tests of a file share, and the accounts of one test."""

import contextlib
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.harness.login_services import LoginService
from tests.jetstream.server import PROGRAM, NatsServer
from tests.server.doors import office
from tests.server.doors.accounts import Accounts
from tests.server.doors.site import Site

pytest.register_assert_rewrite("tests.server.doors.trial")


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("doors"))
    yield site
    site.stop()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    if not Path(PROGRAM).exists():
        pytest.skip("nats-server is not installed")
    with contextlib.ExitStack() as stack:
        # The nodes share the process of the tests, which a busy machine can stop for seconds.
        stack.enter_context(patch("highway.broker.cluster.node.PAUSE_S", 120.0))
        server = NatsServer(sync_interval="2m")
        stack.callback(server.end)
        site = Site(tmp_path_factory.mktemp("doors"), server)
        stack.callback(site.stop)
        yield site


@pytest.fixture
def site(request, monkeypatch):
    """The site that the parameter names, with a new configuration that isn't in force yet."""
    monkeypatch.setattr("highway.server.access.authenticator.FAILURE_DELAY_S", 0)
    monkeypatch.setattr("highway.server.access.issuer_keys.PAUSE_S", 0)
    monkeypatch.setattr("highway.server.http.routes.events.STATE_INTERVAL_S", 0.02)
    monkeypatch.setattr("highway.server.http.routes.events.TAIL_INTERVAL_S", 0.02)
    site = request.getfixturevalue(request.param)
    site.clear_config()
    return site


@pytest.fixture
def accounts(site, tmp_path):
    accounts = Accounts(tmp_path / "accounts")
    site.config["auth"]["acl"] = list(office.RULES)
    with LoginService(accounts.answer_login) as service:
        accounts.service_url = f"{service.url}/login"
        yield accounts
