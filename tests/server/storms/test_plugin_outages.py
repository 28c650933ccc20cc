"""A plugin's outage neither denies nor grants anything. `plugin_timeout` is 5 s."""

import asyncio
import errno
import socket
import sqlite3
import urllib.error

import aiohttp
import pytest

from highway.server.access import plugin_questions
from highway.server.access.outages import is_failed_connection
from highway.server.health.kinds import FAILED_FOR_S
from tests.broker.bundles import bundle_of
from tests.harness import packets, packets5
from tests.harness.impatient_devices import DISCONNECT, Attempt
from tests.harness.raw_client import PUBACK, SUBACK
from tests.server.storms.simulation import connect, names, reading
from tests.server.storms.slow_plugins import HANGS_S, Backend, Topics

PUBLISH, PINGREQ, PINGRESP = 0x30, b"\xc0\0", 0xD0
UNAVAILABLE, NOT_AUTHORIZED_5 = 3, 0x87
AFTER_TIMEOUT_S = 6

both_failures = pytest.mark.parametrize("failure", ["hangs", "refuses connections"])


def fail(backend, failure):
    if failure == "hangs":
        backend.seconds = HANGS_S
    else:
        backend.answer = ConnectionRefusedError


def recover(backend, *, answer=True):
    backend.seconds, backend.answer = 0, answer


def end_cache(site):
    """Do what the reloader does after each `plugin_cache`."""
    site.authenticator.plugins.forget_topics()
    site.broker.admission.refresh_permissions()


def publish(site, sensor, payload, topic="sensor/reading", codec=packets, qos=1, **properties):
    packet_id = sum(payload) if qos else 0
    sensor.send(codec.publish(topic, payload, qos=qos, packet_id=packet_id, **properties))
    site.run(0.1)


def allowed_sensor(site, codec=packets, **auth):
    """Return the backend, and a sensor whose permission has just left the cache."""
    backend = Backend(0)
    site.start(topics=backend, auth={"plugin_cache": "10s", **auth})
    sensor = site.dial(connect("sensor", codec, will=None))
    publish(site, sensor, b"before", codec=codec)
    site.run(10)
    end_cache(site)
    return backend, sensor


def undecided(site):
    return site.broker.core.counters.dropped["undecided"]


# Rule 1: three results.


def raised(error, *, during=None, hides_cause=False):
    error.__context__, error.__suppress_context__ = during, hides_cause
    return error


class DeniedError(Exception):
    pass


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (ConnectionResetError(), True),
        (TimeoutError(), True),
        (socket.gaierror(), True),
        (OSError(errno.EHOSTUNREACH, "no route"), True),
        (asyncio.IncompleteReadError(b"", 1), True),
        (sqlite3.OperationalError(), True),
        (aiohttp.ServerDisconnectedError(), True),
        (raised(urllib.error.URLError("refused"), during=ConnectionRefusedError()), True),
        (ExceptionGroup("tasks", [ConnectionError(), TimeoutError()]), True),
        (ExceptionGroup("tasks", [ConnectionError(), DeniedError()]), False),
        (raised(DeniedError(), during=ConnectionError(), hides_cause=True), False),
        (raised(DeniedError(), during=KeyError()), False),
        (PermissionError(), False),
        (urllib.error.HTTPError("url", 403, "no", None, None), False),
    ],
)
def test_only_a_failed_connection_is_an_outage(error, is_outage):
    assert is_failed_connection(error) == is_outage


@pytest.mark.slow
@both_failures
def test_an_outage_is_a_problem_although_all_devices_give_up_early(site, failure):
    backend = Backend(0)
    site.start(logins=backend)
    fail(backend, failure)
    site.dial(connect("sensor"), then=Attempt.close)
    site.run(AFTER_TIMEOUT_S)
    assert "authenticate" in site.authenticator.plugins.outages.problem


@pytest.mark.slow
@both_failures
@pytest.mark.parametrize("answer", [True, False])
def test_an_outage_at_a_site_with_rare_logins_lasts_until_the_next_answer(site, failure, answer):
    backend = Backend(0)
    site.start(logins=backend)
    fail(backend, failure)
    for _ in range(2 if failure == "hangs" else 1):  # the broker itself repeats a failed connection
        site.dial(connect("sensor"))
        site.run(2 * FAILED_FOR_S)
    assert "authenticate" in site.authenticator.plugins.outages.problem
    recover(backend, answer=answer)
    site.dial(connect("sensor"))
    site.run(1)
    assert not site.authenticator.plugins.outages.problem


@pytest.mark.slow
def test_single_slow_answers_at_a_site_with_rare_logins_end_before_a_notification(site):
    backend = Backend(0)
    site.start(logins=backend)
    for name, backend.seconds in ("first", AFTER_TIMEOUT_S), ("second", 0), ("third", AFTER_TIMEOUT_S):
        site.dial(connect(name))
        site.run(AFTER_TIMEOUT_S)
        assert bool(site.authenticator.plugins.outages.problem) == bool(backend.seconds)
        site.run(FAILED_FOR_S / 2)
        assert not site.authenticator.plugins.outages.problem


def test_a_delivery_is_denied_only_if_an_exception_is_repeated_after_plugin_cache(site, monkeypatch):
    async def decide(_self, *, session, topic, action):
        if (session.client_id, topic) == ("sensor", "office/secret"):
            raise DeniedError
        return True

    monkeypatch.setattr(Topics, "topic_filtering", decide)
    site.start(topics=Backend(0), auth={"plugin_cache": "10s"})
    sensor = site.dial(connect("sensor", will=None) + packets.subscribe(1, ("office/#", 1)))
    site.dial(connect("office", will=None) + packets.publish("office/secret", b"") + reading("office"))
    site.run(1)
    end_cache(site)
    site.run(8)
    assert sensor.bodies(PUBLISH) == []
    site.run(2)
    (delivered,) = sensor.bodies(PUBLISH)
    assert b"office/reading" in delivered


# Rule 2: the grace.


@both_failures
def test_only_the_first_renewal_waits(site, failure):
    backend, sensor = allowed_sensor(site)
    fail(backend, failure)
    publish(site, sensor, b"first")
    assert site.stored() == [b"before"]
    site.run(5)
    end_cache(site)
    publish(site, sensor, b"second")
    assert site.stored() == [b"before", b"first", b"second"]


@pytest.mark.slow
@both_failures
@pytest.mark.parametrize(("grace", "count"), [("0s", 0), ("30s", 29)])
def test_a_permission_ends_with_the_grace(site, failure, grace, count):
    backend, sensor = allowed_sensor(site, plugin_grace=grace)
    fail(backend, failure)
    for _ in range(40):
        site.run(0.9)
        publish(site, sensor, b"during", qos=0)
    assert site.stored().count(b"during") == count
    recover(backend)
    site.run(AFTER_TIMEOUT_S)
    assert site.stored().count(b"during") == 40


def test_a_healthy_plugin_is_asked_before_the_grace_applies(site):
    backend, sensor = allowed_sensor(site)
    backend.seconds, backend.answer = 3, False
    publish(site, sensor, b"withdrawn")
    site.run(AFTER_TIMEOUT_S)
    assert (site.stored(), len(sensor.bodies(PUBACK))) == ([b"before"], 2)


def test_a_late_no_ends_the_grace_at_once(site):
    backend, sensor = allowed_sensor(site)
    fail(backend, "hangs")
    publish(site, sensor, b"first")
    site.run(AFTER_TIMEOUT_S)
    recover(backend, answer=False)
    end_cache(site)
    publish(site, sensor, b"second")  # its renewal runs in the background
    publish(site, sensor, b"withdrawn")
    fail(backend, "hangs")
    end_cache(site)
    publish(site, sensor, b"in the next outage")
    site.run(2 * AFTER_TIMEOUT_S)
    assert set(site.stored()) <= {b"before", b"first", b"second"}


def test_a_new_connection_has_no_grace(site):
    backend, _ = allowed_sensor(site)
    fail(backend, "hangs")
    publish(site, site.dial(connect("sensor", will=None)), b"returned")
    site.run(2 * AFTER_TIMEOUT_S)
    assert site.stored() == [b"before"]


def test_a_subscriber_keeps_receiving(site):
    backend = Backend(0)
    site.start(topics=backend)
    sensor = site.dial(connect("sensor", will=None) + packets.subscribe(1, ("office/#", 0)))
    office = site.dial(connect("office", will=None) + reading("office"))
    fail(backend, "refuses connections")
    end_cache(site)
    office.send(reading("office"))
    site.run(2 * AFTER_TIMEOUT_S)
    assert len(sensor.bodies(PUBLISH)) == 2


# Rule 3: asking again.


@pytest.mark.parametrize(("outage_s", "code", "granted"), [(4.5, 0, 1), (5.5, UNAVAILABLE, 0x80)])
def test_logins_and_subscriptions_outlast_a_short_restart(site, outage_s, code, granted):
    backend = Backend(0)
    site.start(logins=backend, topics=backend)
    subscriber = site.dial(connect("subscriber", will=None))
    fail(backend, "refuses connections")
    subscriber.send(packets.subscribe(1, ("commands/#", 1)))
    sensor = site.dial(connect("sensor", will=None))
    site.run(outage_s)
    recover(backend)
    site.run(1)
    assert (sensor.code, subscriber.bodies(SUBACK)) == (code, [bytes((0, 1, granted))])
    assert bool(site.authenticator.plugins.outages.problem) == bool(code)


def test_one_hung_call_does_not_stop_later_ones(site):
    backend = Backend(HANGS_S)
    site.start(logins=backend, auth={"plugin_timeout": "30s"})
    backend.seconds = 0.2
    site.dial(connect("earlier"))
    backend.seconds = HANGS_S
    site.dial(connect("unlucky"), then=lambda attempt: site.loop.call_later(0.1, attempt.close))
    backend.seconds = 0.2
    for name in names(10):
        attempt = site.dial(connect(name))
        site.run(1)
        assert attempt.code == 0


def test_waiting_logins_time_out_if_all_places_hang(site, monkeypatch):
    monkeypatch.setattr(plugin_questions, "MAX_RUNNING", 2)
    site.start(logins=Backend(HANGS_S))
    attempts = [site.dial(connect(name)) for name in names(8)]
    site.run(2 * AFTER_TIMEOUT_S)
    assert {attempt.code for attempt in attempts} == {UNAVAILABLE}


# Rule 4: waiting messages.


def sensor_with_waiting_topic(site, codec=packets):
    """Return the backend, and a sensor whose `sensor/reading` works, while one message on `sensor/new` waits."""
    backend, sensor = allowed_sensor(site, codec)
    publish(site, sensor, b"renewed", codec=codec)
    fail(backend, "refuses connections")
    publish(site, sensor, b"0", "sensor/new", codec)
    site.run(AFTER_TIMEOUT_S)
    return backend, sensor


@pytest.mark.parametrize("codec", [packets, packets5], ids=["v3", "v5"])
def test_other_topics_and_pings_pass_waiting_messages(site, codec):
    backend, sensor = sensor_with_waiting_topic(site, codec)
    for qos in range(3):
        publish(site, sensor, b"%d" % (qos + 1), "sensor/new", codec, qos)
    sensor.send(PINGREQ)
    publish(site, sensor, b"passes", codec=codec)
    assert (site.stored()[2:], sensor.bodies(PINGRESP), len(sensor.bodies(PUBACK))) == ([b"passes"], [b""], 3)
    recover(backend)
    site.run(AFTER_TIMEOUT_S)
    assert (site.stored()[3:], len(sensor.bodies(PUBACK))) == ([b"0", b"1", b"2", b"3"], 5)


def test_a_disconnect_deletes_the_will_and_counts_the_waiting_qos_0_messages(site):
    backend = Backend(0)
    site.start(topics=backend)
    sensor = site.dial(connect("sensor"))
    fail(backend, "hangs")
    sensor.send(reading("sensor") + reading("sensor", qos=0) * 2 + DISCONNECT)
    site.run(3 * AFTER_TIMEOUT_S)
    assert (sensor.is_closed_by_broker, sensor.bodies(PUBACK), site.stored(), undecided(site)) == (True, [], [], 2)


def test_a_stop_acknowledges_no_waiting_message(site):
    _, sensor = sensor_with_waiting_topic(site)
    site.broker.clients.close()
    site.authenticator.plugins._line.questions.close()
    site.run(AFTER_TIMEOUT_S)
    assert (sensor.is_closed_by_broker, len(sensor.bodies(PUBACK))) == (True, 2)


def test_beyond_the_limit_qos_0_is_dropped_and_qos_1_closes_the_connection(site):
    _, sensor = sensor_with_waiting_topic(site)
    for _ in range(3):
        publish(site, sensor, bytes(40_000), "sensor/new", qos=0)
    assert (sensor.is_closed_by_broker, undecided(site)) == (False, 1)
    publish(site, sensor, b"1", "sensor/new")
    assert (sensor.is_closed_by_broker, len(sensor.bodies(PUBACK))) == (True, 2)


def reason_codes(sensor):
    return [packets5.parse_ack(PUBACK, body).reason_code for body in sensor.bodies(PUBACK)]


@pytest.mark.parametrize(("has_other_topics", "refused"), [(False, 0), (True, 2)])
def test_mqtt5_refuses_what_would_fill_the_window_of_working_topics(site, has_other_topics, refused):
    _, sensor = sensor_with_waiting_topic(site, packets5)
    if has_other_topics:
        publish(site, sensor, b"passes", codec=packets5)
    for number in range(1, 10):
        publish(site, sensor, b"%d" % number, "sensor/new", packets5)
    assert reason_codes(sensor).count(NOT_AUTHORIZED_5) == undecided(site) == refused


def test_mqtt5_refuses_a_numbered_message_and_stores_its_repetition(site):
    backend, sensor = sensor_with_waiting_topic(site, packets5)
    numbered = {"user_property": [("highway-producer", "sensor"), ("highway-sequence", "1")]}
    publish(site, sensor, b"1", "sensor/new", packets5, **numbered)
    assert reason_codes(sensor)[-1] == NOT_AUTHORIZED_5
    recover(backend)
    site.run(AFTER_TIMEOUT_S)
    publish(site, sensor, b"1", "sensor/new", packets5, **numbered)
    assert site.stored()[2:] == [b"0", b"1"]


@pytest.mark.parametrize("is_bundle", [False, True], ids=["numbered", "bundle"])
def test_only_the_first_refused_message_of_a_topic_holds_up_its_connection(site, is_bundle):
    numbered = [("highway-producer", "sensor"), ("highway-sequence", "1")]
    message = packets5.publish("sensor/new", b"", qos=1, packet_id=1, user_property=numbered)
    site.start(topics=Backend(HANGS_S))
    sensor = site.dial(connect("sensor", packets5, will=None) + (bundle_of([b""]) if is_bundle else message) * 5)
    site.run(AFTER_TIMEOUT_S)
    assert reason_codes(sensor) == [NOT_AUTHORIZED_5] * 5


@pytest.mark.parametrize("seconds", [1, HANGS_S], ids=["slow", "hangs"])
def test_a_takeover_lets_the_older_connection_reach_its_disconnect(site, seconds):
    backend = Backend(0)
    site.start(topics=backend)
    older = site.dial(connect("sensor"))
    backend.seconds = seconds
    older.send(reading("sensor", qos=0))
    site.run(0.1)
    older.send(DISCONNECT)
    older.close()
    newer = site.dial(connect("sensor", will=None))
    site.run(AFTER_TIMEOUT_S)
    assert (newer.code, site.stored()) == (0, [b"sensor"] * (seconds == 1))


def test_a_failed_write_does_not_discard_an_unread_disconnect(site):
    backend = Backend(0)
    site.start(topics=backend)
    sensor = site.dial(connect("sensor"))
    fail(backend, "hangs")
    sensor.send(b"".join(reading(name) + PINGREQ for name in "abc"))
    site.run(0.5)
    sensor.send(DISCONNECT)
    sensor.close()
    site.run(4 * AFTER_TIMEOUT_S)
    assert (site.metric("connections"), site.stored()) == (0, [])
