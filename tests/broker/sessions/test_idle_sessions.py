"""Offline sessions end for new ones only when `max_sessions` is reached, and only those of a user with too many."""

from dataclasses import replace

import pytest

from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.access.token_bucket import Rate
from highway.broker.sessions.stored_format import as_json, parse_row
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.authenticator import EveryoneAuthenticator

NEW, PRESENT, REFUSED = b"\0\0", b"\1\0", b"\0\3"  # bodies of a CONNACK


@pytest.fixture
def harness(tmp_path, monkeypatch):
    monkeypatch.setattr(
        EveryoneAuthenticator, "authenticate", lambda _, login, done: done(Identity(login.username, login.username))
    )
    return BrokerHarness(tmp_path, max_sessions=8, max_idle_sessions_per_user=2)


def connect(harness, client_id, user, **options):
    peer = harness.unsettled(packets.connect(client_id, clean=False, username=user, **options))
    harness.advance(0.01)
    return peer


def visit(harness, client_ids, user):
    """Connect and disconnect a client for each letter; return the different answers."""
    answers = set()
    for client_id in client_ids:
        peer = connect(harness, client_id, user)
        answers.add(peer.take()[0][1])
        peer.drop()
    return answers


def sessions(harness):
    return "".join(sorted(harness.broker.sessions))


def test_a_fleet_under_one_user_name_keeps_all_sessions_that_fit(harness):
    assert visit(harness, "abcdefgh", "fleet") == {NEW}
    harness.restart()
    harness.connect("without a session").drop()
    assert visit(harness, "abcdefgh" * 2, "fleet") == {PRESENT}


def test_a_user_with_too_many_idle_sessions_loses_the_oldest_ones_in_a_full_broker(harness, caplog):
    visit(harness, "AB", "honest")
    visit(harness, "abcdefb", "greedy")
    harness.restart()
    online = connect(harness, "a", "greedy")
    assert visit(harness, "g", "greedy") == visit(harness, "C", "honest") == {NEW}
    assert not online.link.closed
    assert +harness.broker.core.counters.limited == {"max_idle_sessions_per_user": 2}
    warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert len(warnings) == 2
    assert "limits.max_sessions is reached: the oldest offline sessions of user 'greedy' end" in warnings[0]
    harness.kill()
    assert sessions(harness) == "ABCabefg"


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["restart", "kill"])
@pytest.mark.parametrize("expiry_ms", [None, 1_000_000])
def test_a_start_keeps_the_order_in_which_clients_have_left(harness, stop, expiry_ms):
    harness.settings = replace(harness.settings, session_expiry_ms=expiry_ms)
    harness.restart()
    visit(harness, "abcdefghcba", "fleet")
    harness.advance(2)
    getattr(harness, stop)()
    visit(harness, "123456", "fleet")
    assert sessions(harness) == "123456ab"


def test_sessions_that_a_release_stored_without_a_time_end_first_and_oldest_first(harness):
    harness.settings = replace(harness.settings, session_expiry_ms=None)
    harness.restart()
    visit(harness, "hgfedcba", "fleet")
    storage = harness.broker.core.storage
    rows = {key: parse_row(value) for key, value in storage.meta.items(b"s/")}
    storage.put([(key, as_json({name: row[name] for name in row.keys() - {"left_ms"}})) for key, row in rows.items()])
    harness.restart()
    visit(harness, "h", "fleet")
    harness.restart()
    visit(harness, "123", "fleet")
    assert sessions(harness) == "123abcdh"


@pytest.mark.slow
@pytest.mark.parametrize(("user", "answer", "left"), [("greedy", NEW, "ABCDEdef"), (None, REFUSED, "ABCDEabc")])
def test_invented_client_ids_do_not_displace_a_larger_fleet(harness, user, answer, left):
    visit(harness, "ABCDE", "fleet")
    visit(harness, "abc", user)
    assert visit(harness, "def", user) == {answer}
    assert sessions(harness) == left


def test_the_user_with_the_most_idle_sessions_gives_way_until_all_are_within_the_limit(harness):
    visit(harness, "ABC", "fleet")
    visit(harness, "abcde", "greedy")
    assert visit(harness, "12", "second") == {NEW}
    assert sessions(harness) == "12ABCcde"
    assert visit(harness, "34", "third") == {NEW}
    assert visit(harness, "5", "fourth") == {REFUSED}
    assert sessions(harness) == "1234BCde"


def test_a_raised_limit_protects_sessions_at_once(harness):
    assert visit(harness, "abcdefghi", "fleet") == {NEW}
    harness.broker.reconfigure(replace(harness.settings, max_idle_sessions_per_user=8))
    assert visit(harness, "j", "fleet") == {REFUSED}


def test_a_client_that_is_refused_ends_no_session(harness):
    visit(harness, "abcdefgh", "fleet")
    assert connect(harness, "i", "fleet", will=("$SYS/forbidden", b"", 0, False)).link.closed
    assert sessions(harness) == "abcdefgh"


def test_an_anonymous_client_ends_no_session_with_more_permissions_unless_its_user_is_banned(harness):
    visit(harness, "abcdefgh", "fleet")
    rule = AclRule(True, frozenset(Permission), b"#", user="fleet")
    harness.broker.reconfigure(replace(harness.settings, acl=(rule,), checks_names=True))
    assert visit(harness, "i", None) == {REFUSED}
    harness.broker.admission.bans.add("user", "fleet", "", 0)
    assert visit(harness, "i", None) == {NEW}


def test_another_user_does_not_use_up_the_reconnects_of_a_client_id(harness):
    harness.broker.reconfigure(replace(harness.settings, reconnect_rate=Rate(2, 60)))
    assert visit(harness, "a", "honest") == {NEW}
    for _ in range(5):
        connect(harness, "a", "stolen").drop()
    assert visit(harness, "a", "honest") == {PRESENT}
