"""The session and the will of a token login move between nodes with their claims."""

import time

import pytest

from highway.mqtt import ReasonCode
from tests.harness.broker_process import wait_until
from tests.harness.connection_events import ENTRY, ONLINE, expect_reasons
from tests.harness.http import ask
from tests.harness.issuer import Issuer
from tests.harness.raw_client5 import RawClient5

OWN = {"allow": ["publish", "subscribe"], "topic": "c/%{customer}/#"}
WILL = {"will": ("c/acme/state", b"gone", 1, False)}


@pytest.fixture
def issuer():
    with Issuer() as issuer:
        yield issuer


@pytest.fixture
def three(new_node, issuer):
    settings = {"topics": [ENTRY], "auth": issuer.auth(OWN), "limits": {"will_grace": "1s"}}
    nodes = [new_node(**settings).start() for _ in range(3)]
    wait_until(lambda: all(ask(node, "status")["nodes"] == 3 for node in nodes))
    return nodes


def log_in(node, client_id, token, **settings):
    session = {"clean_start": False, "session_expiry_interval": 3600}
    return RawClient5.connected(node.port, client_id, username="token", password=token, **session, **settings)


def backend_at(node, issuer):
    backend = log_in(node, "backend", issuer.token("backend", customer="acme"))
    assert backend.subscribe(("c/acme/state", 1)) == [1]
    return backend


def test_a_moved_login_ends_with_its_newest_token_and_a_fresh_one_gets_what_was_missed(three, issuer):
    backend = backend_at(three[0], issuer)
    first = log_in(three[1], "page", issuer.token(customer="acme"))
    first.subscribe(("c/acme/pump", 1))
    moved = log_in(three[2], "page", issuer.token(customer="acme", exp=int(time.time()) + 4), **WILL)
    first.expect_disconnect(ReasonCode.SESSION_TAKEN_OVER)
    assert moved.session_present

    moved.expect_disconnect(0xA0)

    assert backend.message().payload == b"gone"
    backend.publish("c/acme/pump", b"missed")
    with pytest.raises(AssertionError, match=r"reason_code=13[35]"):
        log_in(three[0], "page", issuer.token("bert", customer="acme"))
    assert log_in(three[1], "page", issuer.token(customer="acme")).message().payload == b"missed"
    events = expect_reasons(three[0], "page", ONLINE, "takeover", ONLINE, "closed", ONLINE)
    assert "expired" in events[3]["detail"]
    assert {event["user"] for event in events} == {"jwt-anna"}


def test_the_node_that_takes_over_checks_the_will_and_the_session_with_their_claims(three, issuer):
    backend = backend_at(three[1], issuer)
    log_in(three[2], "page", issuer.token(customer="acme"), **WILL).subscribe(("c/acme/pump", 1))
    three[2].kill()
    log_in(three[1], "newcomer", issuer.token())  # this login expels the dead node before its lease expires

    assert backend.message().payload == b"gone"

    backend.publish("c/acme/pump", b"missed")
    wait_until(lambda: ask(three[1], "sessions/page")["waiting_messages"] == 1)
    assert not ask(three[1], "sessions/page")["filters"][0]["paused"]
    assert log_in(three[1], "page", issuer.token(customer="acme")).message().payload == b"missed"
