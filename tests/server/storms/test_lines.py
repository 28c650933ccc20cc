"""Connections that wait for a handshake or a rate: their order, their eviction, their charges and their metrics."""

import ssl

import pytest

from highway.broker.access.token_bucket import Rate
from highway.server.network.handshakes import FIRST_STEPS_PER_THREAD
from tests.harness.impatient_devices import DISCONNECT, Attempt
from tests.server.storms.simulation import connect, names, reading
from tests.server.storms.slow_plugins import Backend


def occupy_handshake_thread(site, signature_s):
    site.signature_s = signature_s
    return [site.dial(connect(f"begun-{number}")) for number in range(FIRST_STEPS_PER_THREAD)]


@pytest.mark.slow
def test_a_short_burst_is_served_in_order_of_arrival(site):
    site.start("tls")
    occupy_handshake_thread(site, 0.03)
    for name in names(8):
        site.dial(connect(name) + reading(name))
    assert site.metric("logins_waiting") >= 2
    site.run(1)
    assert site.stored() == [name.encode() for name in names(8)]


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["tls", "tcp"])
def test_a_patient_client_gets_in_while_newer_ones_keep_arriving(site, transport):
    site.start(transport, connect_rate_per_address=Rate(5, 1) if transport == "tcp" else None)
    site.signature_s = 0.2
    fleet = site.fleet(70, spread_s=3)
    site.run(1)
    patient = site.dial(connect("patient"))
    site.run(8)
    assert patient.code == 0
    assert len(fleet.missing) > 15


@pytest.mark.slow
def test_the_wait_for_a_handshake_does_not_count_towards_connect_timeout(site):
    site.start("tls", connect_timeout_ms=2000)
    site.signature_s = 0.1
    fleet = site.fleet(40, patience_s=60, spread_s=0)
    site.admits(fleet, within_s=5)


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["max_connections", "max_connections_per_address"])
def test_the_oldest_waiting_connection_is_evicted_before_begun_handshakes(site, limit):
    site.start("tls", **{limit: FIRST_STEPS_PER_THREAD + 2})
    begun = occupy_handshake_thread(site, 0.3)
    oldest, *newer = [site.dial(connect(name)) for name in names(3)]
    site.run(5)
    assert (oldest.code, oldest.is_closed_by_broker) == (None, True)
    assert {attempt.code for attempt in begun + newer} == {0}
    assert site.metric("logins_abandoned_total") == 0


@pytest.mark.slow
def test_a_burst_above_max_connections_waits_in_the_kernel_instead_of_evicting_itself(site):
    site.start("tls", max_connections=FIRST_STEPS_PER_THREAD + 2)
    occupy_handshake_thread(site, 0.5)
    attempts = [site.dial(connect(name)) for name in names(10)]
    assert sum(attempt.is_closed_by_broker for attempt in attempts) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "transport"),
    [("connect_rate_per_address", transport) for transport in ("tcp", "tls", "proxied")] + [("reconnect_rate", "tcp")],
)
def test_a_rate_is_charged_for_turns_and_not_for_attempts(site, limit, transport):
    site.start(transport, **{limit: Rate(1, 5)})
    assert site.dial(connect("sensor") + DISCONNECT).code == 0
    for _ in range(4):
        attempt = site.dial(connect("sensor"))
        site.run(1)
        attempt.close()
    last = site.dial(connect("sensor"))
    site.run(1.2)
    assert last.code == 0

    following = site.dial(connect("sensor"))
    site.run(4)
    assert following.code is None
    site.run(1.2)
    assert following.code == 0


def test_the_line_of_one_address_does_not_delay_another(site):
    site.start("proxied", connect_rate_per_address=Rate(1, 5))
    assert [site.dial(connect(name)).code for name in names(2)] == [0, None]
    assert site.dial(connect("elsewhere"), forwarded_for="192.0.2.2").code == 0


@pytest.mark.parametrize("transport", ["tcp", "proxied"])
def test_a_connection_waits_for_the_connect_rate_until_connect_timeout(site, transport):
    site.start(transport, connect_rate_per_address=Rate(1, 60))
    _, delayed = [site.dial(connect(name)) for name in names(2)]
    site.run(9)
    assert not delayed.is_closed_by_broker
    site.run(2)
    assert (delayed.is_closed_by_broker, site.metric("logins_abandoned_total")) == (True, 0)


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["handshake", "rate", "hash", "plugin"])
def test_the_metrics_count_waiting_and_abandoned_logins(site, wait):
    settings = {
        "handshake": {"transport": "tls"},
        "rate": {"connect_rate_per_address": Rate(FIRST_STEPS_PER_THREAD, 10)},
        "hash": {"users": names(3)},
        "plugin": {"logins": Backend(1)},
    }
    site.start(**settings[wait])
    site.hash_s = 1
    if wait in ("handshake", "rate"):
        occupy_handshake_thread(site, 0.9)

    def counts_after(seconds):
        site.run(seconds)
        return site.metric("logins_waiting"), site.metric("logins_abandoned_total")

    attempts = [site.dial(connect(name)) for name in names(3)]
    assert counts_after(0.6) == (3, 0)
    attempts[1].close()
    assert counts_after(0.1) == (2, 1)
    assert counts_after(10) == (0, 1)


def test_a_login_still_counts_as_waiting_when_its_password_follows_the_connect_rate(site):
    site.start("proxied", users=names(2), connect_rate_per_address=Rate(1, 1))
    site.hash_s = 3
    for name in names(2):
        site.dial(connect(name))
    site.run(2)
    assert site.metric("logins_waiting") == 2


def test_silent_connections_and_health_checks_are_not_counted(site):
    site.start()
    site.dial(b"")
    site.dial(b"", then=Attempt.close)
    site.run(1)
    assert (site.metric("logins_waiting"), site.metric("logins_abandoned_total")) == (0, 0)


def test_a_tls_login_gets_one_session_ticket(site, authority):
    site.start("tls")
    context = ssl.create_default_context(cafile=authority.cafile)
    context.check_hostname = False
    messages = []
    context._msg_callback = lambda _tls, _direction, _version, _content, kind, _data: messages.append(kind)
    assert site.dial(connect("sensor"), tls=context).code == 0
    assert sum(kind is ssl._TLSMessageType.NEWSESSION_TICKET for kind in messages) == 1
