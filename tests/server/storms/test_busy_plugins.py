"""Waiting for a busy plugin is no reason for a denial, and a timeout is no answer. `plugin_timeout` is 5 s."""

import pytest

from highway.server.access import plugin_questions
from tests.broker.bundles import bundle_of
from tests.harness import packets, packets5
from tests.harness.impatient_devices import Attempt
from tests.harness.raw_client import PUBACK, SUBACK
from tests.server.storms.simulation import connect, names, reading
from tests.server.storms.slow_plugins import HANGS_S, Backend

PUBLISH, PUBREC = 0x30, 0x50
UNAVAILABLE, WRONG_PASSWORD, NOT_AUTHORIZED_5, UNAVAILABLE_5 = 3, 4, 0x87, 0x88
AFTER_TIMEOUT_S = 6

# The topic plugin is asked about the Last Will.
both_plugins = pytest.mark.parametrize("plugin", ["logins", "topics"])


def answer_to(site, opening, seconds):
    attempt = site.dial(opening)
    site.run(seconds)
    return attempt.code


# Busy plugins.


@pytest.mark.slow
@both_plugins
@pytest.mark.parametrize("style", ["blocking", "pooled"])
def test_patient_clients_outlast_both_timeouts_behind_others(site, plugin, style):
    site.start(**{plugin: Backend(3, style)})
    site.admits(site.fleet(10, patience_s=60), within_s=32)


@pytest.mark.slow
def test_a_remote_plugin_gets_many_questions_at_once(site):
    site.start(logins=Backend(2))
    site.admits(site.fleet(50, spread_s=0), within_s=2.5)


@pytest.mark.slow
@both_plugins
def test_clients_wait_at_the_bound_of_open_questions(site, plugin, monkeypatch):
    monkeypatch.setattr(plugin_questions, "MAX_RUNNING", 3)
    backend = Backend(4)
    site.start(**{plugin: backend})
    site.admits(site.fleet(12, patience_s=60), within_s=18)
    assert backend.most_running == 3


@pytest.mark.slow
@both_plugins
@pytest.mark.parametrize("pause_s", [1, 10], ids=["joins", "is-kept"])
def test_a_retry_gets_the_answer_to_the_earlier_attempt(site, plugin, pause_s):
    backend = Backend(2)
    site.start(**{plugin: backend})
    site.dial(connect("sensor"), then=Attempt.close)
    site.run(pause_s)
    assert answer_to(site, connect("sensor"), 1.1) == 0
    assert backend.calls == ["sensor"]


@pytest.mark.parametrize("pause_s", [1, 10], ids=["running", "kept"])
def test_an_answer_is_not_shared_with_another_password(site, pause_s):
    site.start(logins=Backend(2))
    site.dial(connect("sensor"), then=Attempt.close)
    site.run(pause_s)
    assert answer_to(site, connect("sensor", password=b"wrong"), 3) == WRONG_PASSWORD


def test_a_refusal_is_kept_for_only_one_retry(site):
    backend = Backend(2)
    backend.answer = False
    site.start(logins=backend)
    site.dial(connect("sensor"), then=Attempt.close)
    site.run(3)
    backend.answer = True
    assert [answer_to(site, connect("sensor"), 3) for _ in range(2)] == [WRONG_PASSWORD, 0]


@pytest.mark.slow
@both_plugins
@pytest.mark.parametrize("is_reloaded", [False, True], ids=["expires", "reload"])
def test_a_kept_answer_ends_with_plugin_cache_or_a_reload(site, plugin, is_reloaded):
    backend = Backend(2)
    site.start(auth={"plugin_cache": "10s"}, **{plugin: backend})
    site.dial(connect("sensor"), then=Attempt.close)
    backend.answer = False
    if is_reloaded:
        site.authenticator.plugins.forget_answers()
    site.run(3 if is_reloaded else 13)
    assert answer_to(site, connect("sensor"), 3) > UNAVAILABLE


@pytest.mark.slow
@both_plugins
def test_the_questions_of_departed_clients_do_not_pile_up(site, plugin):
    backend = Backend(1, "blocking")
    site.start(**{plugin: backend})
    for name in names(30):
        site.dial(connect(name), then=Attempt.close)
    site.run(30)
    assert len(backend.calls) < 10


# Timeouts.


@pytest.mark.slow
@both_plugins
@pytest.mark.parametrize(("codec", "code"), [(packets, UNAVAILABLE), (packets5, UNAVAILABLE_5)], ids=["v3", "v5"])
def test_a_login_that_times_out_gets_server_unavailable_and_is_not_cached(site, plugin, codec, code):
    backend = Backend(HANGS_S)
    site.start(**{plugin: backend})
    assert answer_to(site, connect("sensor", codec), AFTER_TIMEOUT_S) == code
    backend.seconds = 0
    assert site.dial(connect("sensor", codec)).code == 0


def test_a_hung_call_is_cancelled_although_later_ones_are_answered(site):
    backend = Backend(HANGS_S)
    site.start(logins=backend)
    hung = site.dial(connect("hung"))
    backend.seconds = 0.1
    assert {answer_to(site, connect(name), 1) for name in names(AFTER_TIMEOUT_S)} == {0}
    assert (hung.code, backend.running) == (UNAVAILABLE, 0)


def test_all_logins_behind_a_blocked_thread_time_out(site):
    backend = Backend(10, "blocking")
    site.start(logins=backend)
    attempts = [site.dial(connect(name)) for name in names(5)]
    site.run(AFTER_TIMEOUT_S)
    assert {attempt.code for attempt in attempts} == {UNAVAILABLE}
    backend.seconds = 0
    assert answer_to(site, connect("later"), 5) == 0
    assert backend.calls == ["device-0", "later"]


@pytest.mark.parametrize(("qos", "acknowledgement"), [(1, PUBACK), (2, PUBREC)])
def test_an_mqtt3_publish_waits_unacknowledged_until_the_plugin_recovers(site, qos, acknowledgement):
    backend = Backend(HANGS_S)
    site.start(topics=backend)
    sensor = site.dial(connect("sensor", will=None) + reading("sensor", qos=qos))
    site.run(2 * AFTER_TIMEOUT_S)
    sensor.send(packets.publish("sensor/reading", b"second", qos=qos, packet_id=2))
    assert (sensor.bodies(acknowledgement), site.stored(), len(backend.calls)) == ([], [], 3)
    backend.seconds = 0
    site.run(AFTER_TIMEOUT_S)
    assert (sensor.bodies(acknowledgement), site.stored()) == ([b"\0\1", b"\0\2"], [b"sensor", b"second"])


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["tcp", "tls", "ws"])
def test_the_questions_end_when_an_mqtt3_client_leaves_a_hung_plugin(site, transport):
    backend = Backend(0)
    site.start(transport, topics=backend)
    sensor = site.dial(connect("sensor"))
    backend.seconds = HANGS_S
    sensor.send(reading("sensor"))
    site.run(1)
    sensor.close_politely()
    site.run(2 * AFTER_TIMEOUT_S)
    assert (backend.running, site.stored()) == (0, [b"offline"])


def test_the_keep_alive_ends_an_mqtt3_client_that_vanishes_during_a_hung_plugin(site):
    backend = Backend(HANGS_S)
    site.start(topics=backend)
    site.dial(connect("sensor", will=None, keep_alive=10) + reading("sensor"), then=Attempt.vanish)
    site.run(60)
    assert (backend.running, site.metric("connections")) == (0, 0)


@pytest.mark.parametrize(("codec", "qos"), [(packets, 0), (packets5, 1)], ids=["qos0", "v5"])
def test_another_publish_waits_too(site, codec, qos):
    backend = Backend(HANGS_S)
    site.start(topics=backend)
    sensor = site.dial(connect("sensor", codec, will=None) + reading("sensor", codec, qos=qos))
    site.run(2 * AFTER_TIMEOUT_S)
    assert (sensor.bodies(PUBACK), site.stored()) == ([], [])
    backend.seconds = 0
    site.run(AFTER_TIMEOUT_S)
    assert site.stored() == [b"sensor"]


def test_a_bundle_is_refused_after_a_timeout_and_the_next_one_asks_again(site):
    backend, packet = Backend(HANGS_S), bundle_of([b"sensor"])
    site.start(topics=backend)
    sensor = site.dial(connect("sensor", packets5, will=None) + packet)
    backend.seconds = 0
    site.run(AFTER_TIMEOUT_S)
    assert [packets5.parse_ack(PUBACK, body).reason_code for body in sensor.bodies(PUBACK)] == [NOT_AUTHORIZED_5]
    assert site.stored() == []
    sensor.send(packet)
    site.run(1)
    assert site.stored() == [b"sensor"]


def test_a_subscription_is_refused_after_a_timeout_and_the_next_one_asks_again(site):
    backend = Backend(HANGS_S)
    site.start(topics=backend)
    subscribe = packets.subscribe(1, ("commands/#", 1))
    sensor = site.dial(connect("sensor", will=None) + subscribe + subscribe)
    backend.seconds = 0
    site.run(AFTER_TIMEOUT_S)
    assert [body[-1] for body in sensor.bodies(SUBACK)] == [0x80, 1]


@pytest.mark.slow
@pytest.mark.parametrize("topic_filter", ["office/#", "$share/workers/office/#", "$replay/earliest/office/#"])
def test_a_delivery_waits_until_the_plugin_recovers(site, topic_filter):
    backend = Backend(0)
    site.start(topics=backend)
    sensor = site.dial(connect("sensor", will=None) + packets.subscribe(1, (topic_filter, 1)))
    backend.seconds = HANGS_S
    site.dial(connect("office", will=None) + reading("office"))
    site.run(2 * AFTER_TIMEOUT_S)
    assert sensor.bodies(PUBLISH) == []
    backend.seconds = 0
    site.run(AFTER_TIMEOUT_S)
    assert len(sensor.bodies(PUBLISH)) == 1


# Denials.


@pytest.mark.slow
@pytest.mark.parametrize("answer", [False, ValueError, PermissionError])
def test_a_slow_refusal_or_exception_still_denies(site, answer):
    backend = Backend(1)
    backend.answer = answer
    site.start(logins=backend, topics=backend)
    assert answer_to(site, connect("sensor"), 2) == WRONG_PASSWORD
    guest = site.dial(packets.connect("guest") + reading("guest") + packets.subscribe(2, ("#", 1)))
    site.run(3)
    assert (guest.bodies(PUBACK), guest.bodies(SUBACK), site.stored()) == ([b"\0\1"], [b"\0\2\x80"], [])
