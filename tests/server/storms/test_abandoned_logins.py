"""A login that its device has given up doesn't make the device look offline, whatever it has waited for."""

from itertools import product

import pytest

from highway.broker.access.token_bucket import Rate
from tests.harness import packets
from tests.harness.impatient_devices import DISCONNECT, Attempt
from tests.server.storms.simulation import connect, reading
from tests.server.storms.slow_plugins import Backend

WAITS = [
    *product(("connect-rate", "reconnect-rate", "hash", "login-plugin", "will-plugin"), ("tcp", "tls", "ws")),
    ("connect-rate", "proxied"),
    ("handshake", "tls"),
    ("handshake", "wss"),
]


@pytest.fixture(params=WAITS, ids="-".join)
def delay_next_login(request, site):
    """A function that starts the site so that the next login of `sensor` waits. It returns its earlier connection."""
    wait, transport = request.param

    def start(seconds):
        backend = Backend(0)
        settings = {
            "connect-rate": {"connect_rate_per_address": Rate(1, seconds)},
            "reconnect-rate": {"reconnect_rate": Rate(1, seconds)},
            "hash": {"users": ["sensor"]},
            "login-plugin": {"logins": backend},
            "will-plugin": {"topics": backend},
            "handshake": {},
        }
        site.start(transport, **settings[wait])
        earlier = site.dial(connect("sensor", will=None))
        assert earlier.code == 0
        if wait == "hash":
            site.authenticator.passwords._correct.clear()
        elif wait == "login-plugin":
            site.authenticator.plugins.forget_answers()
        site.hash_s = backend.seconds = seconds
        site.signature_s = seconds if wait == "handshake" else 0
        return earlier

    return start


@pytest.mark.sampled
@pytest.mark.slow
def test_a_lone_connect_that_waits_and_is_closed_has_no_will_and_takes_nothing_over(site, delay_next_login):
    earlier = delay_next_login(0.7)
    site.dial(connect("sensor"), then=Attempt.close_politely)
    site.run(2)
    assert (site.stored(), earlier.is_closed_by_broker) == ([], False)
    assert (site.metric("logins_abandoned_total"), site.metric("logins_waiting")) == (1, 0)


@pytest.mark.sampled
@pytest.mark.slow
def test_a_device_that_gives_up_during_the_wait_has_no_will(site, delay_next_login):
    earlier = delay_next_login(3)
    attempt = site.dial(connect("sensor"))
    site.run(2)
    attempt.close()
    site.run(2)
    assert (site.stored(), earlier.is_closed_by_broker) == ([], False)


@pytest.mark.sampled
@pytest.mark.slow
def test_a_quicker_login_is_answered_after_a_half_close(site, delay_next_login):
    delay_next_login(0.4)
    attempt = site.dial(connect("sensor"), then=Attempt.half_close)
    site.run(1)
    assert (attempt.code, site.stored(), site.metric("logins_abandoned_total")) == (0, [b"offline"], 0)


@pytest.mark.sampled
@pytest.mark.slow
def test_a_connection_that_is_accepted_after_a_wait_keeps_its_will(site, delay_next_login):
    earlier = delay_next_login(2)
    attempt = site.dial(connect("sensor"))
    site.run(1)
    assert attempt.code is None
    site.run(2)
    assert (attempt.code, earlier.is_closed_by_broker, site.metric("logins_waiting")) == (0, True, 0)
    attempt.close()
    site.run(3)
    assert (site.stored(), site.metric("logins_abandoned_total")) == ([b"offline"], 0)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("close", "is_one_write"), [(Attempt.close, False), (Attempt.close_politely, True)])
def test_connect_publish_and_close_store_the_message(site, delay_next_login, close, is_one_write):
    delay_next_login(2)
    rest = reading("sensor", qos=0) + DISCONNECT

    def finish(attempt):
        attempt.send(rest)
        close(attempt)

    if is_one_write:
        site.dial(connect("sensor") + rest, then=close)
    else:
        site.dial(connect("sensor"), then=lambda attempt: site.loop.call_later(0.005, finish, attempt))
    site.run(6)
    assert (site.stored(), site.metric("logins_abandoned_total")) == ([b"sensor"], 0)


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["tcp", "tls", "ws"])
def test_a_message_behind_a_wrong_password_is_not_stored(site, transport):
    site.start(transport, users=["sensor"])
    site.hash_s = 2
    site.dial(connect("sensor", password=b"wrong") + reading("sensor"), then=Attempt.close_politely)
    site.run(3)
    assert (site.stored(), site.metric("connects_total")["bad_user_name_or_password"]) == ([], 1)


def test_a_closed_login_with_a_message_can_be_evicted(site):
    site.start("ws", users=["sensor"], max_connections=1)
    site.hash_s = 2
    site.dial(connect("sensor") + reading("sensor"), then=Attempt.close_politely)
    assert site.dial(packets.connect("other")).code == 0
    site.run(3)
    assert site.metric("connects_total") == {"accepted": 1}


def test_a_wrong_password_is_logged_although_its_client_has_closed(site, caplog):
    site.start(users=["sensor"])
    site.dial(connect("sensor", password=b"wrong"), then=Attempt.close)
    site.run(2)
    assert "wrong user name or password" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["tcp", "tls", "proxied"])
@pytest.mark.parametrize("ending", [b"", DISCONNECT], ids=["stays", "leaves"])
def test_an_older_attempt_never_logs_in_after_a_newer_one(site, transport, ending):
    site.start(transport, connect_rate_per_address=Rate(1, 1))
    site.dial(packets.connect("first"))
    older = site.dial(connect("sensor"))
    bystander = site.dial(packets.connect("bystander"))
    newer = site.dial(connect("sensor") + reading("sensor") + ending)
    site.run(4)
    assert (newer.code, newer.is_closed_by_broker, bystander.code) == (0, bool(ending), 0)
    assert older.code != 0
    assert (older.is_closed_by_broker, site.stored()) == (True, [b"sensor"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("login", "delay_s", "is_accepted"),
    [(packets.connect("script"), 0.1, True), (packets.connect("script"), 1, False), (connect("script"), 0.1, False)],
    ids=["quick", "late", "with a will"],
)
def test_scripts_that_share_a_client_id_may_overtake_each_other(site, login, delay_s, is_accepted):
    site.start()
    older = site.dial(b"")
    site.dial(packets.connect("script") + DISCONNECT)
    site.run(delay_s)
    older.send(login + reading("script") + DISCONNECT)
    site.run(1)
    assert (older.code == 0, site.stored()) == (is_accepted, [b"script"] * is_accepted)


@pytest.mark.parametrize("limit", ["reconnect_rate", "connect_rate_per_address"])
def test_scripts_that_share_a_client_id_wait_for_a_rate_and_none_is_refused(site, limit):
    site.start(**{limit: Rate(2, 1)})
    scripts = [
        site.dial(packets.connect("script") + packets.publish("event", b"%d" % number) + DISCONNECT)
        for number in range(12)
    ]
    site.run(6)
    assert [script.code for script in scripts] == [0] * 12
    assert len(site.stored()) == 12


def test_connections_wait_for_the_reconnect_rate_in_the_order_of_their_opening(site):
    site.start(reconnect_rate=Rate(1, 1))
    site.dial(connect("sensor") + DISCONNECT)
    attempts = [site.dial(b"") for _ in range(6)]
    for number, attempt in reversed(list(enumerate(attempts))):
        attempt.send(connect("sensor") + (packets.publish("event", b"%d" % number) + DISCONNECT) * (number > 1))
        site.run(0.01)
    attempts[0].close()
    attempts[1].close()
    site.run(4.5)
    assert site.stored() == [b"2", b"3", b"4", b"5"]


def test_the_order_of_logins_is_forgotten_once_no_older_connection_is_left(site):
    site.start()
    silent = site.dial(b"")
    site.dial(connect("sensor") + DISCONNECT)
    silent.close()
    site.run(1)
    site.dial(b"")
    site.dial(connect("other"))
    assert list(site.broker.admission.order.opened_at) == ["other"]


def test_a_given_up_password_is_hashed_for_the_next_wake_but_after_those_that_wait(site):
    site.start(users=["first", "sensor", "waiting"])
    site.hash_s = 2
    site.dial(connect("first"))
    waiting = site.dial(connect("waiting"))
    site.dial(connect("sensor"), then=Attempt.close)
    site.run(4.5)
    assert waiting.code == 0
    site.run(2)
    assert site.dial(connect("sensor")).code == 0
    assert site.hashes.finished == 3


def test_a_given_up_wrong_password_does_not_become_valid(site):
    site.start(users=["first", "sensor"])
    site.hash_s = 1
    site.dial(connect("first"))
    site.dial(connect("sensor", password=b"wrong"), then=Attempt.close)
    site.run(3)
    attempts = [site.dial(connect("sensor", password=password)) for password in (b"wrong", b"right")]
    site.run(3)
    assert [attempt.code for attempt in attempts] == [4, 0]
