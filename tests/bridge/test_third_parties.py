"""A gateway at real mosquitto, nats-server and RabbitMQ. docs/bridges.md states each difference between them."""

import pytest

from tests.bridge import rabbitmq
from tests.bridge.messages import numbers
from tests.bridge.third_party_site import Server, ThirdPartySite, read_distinct
from tests.harness.broker_process import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # a test may start RabbitMQ twice

MOSQUITTO = ["mosquitto 5", "mosquitto 3.1.1"]
NATS = ["nats-server 3.1.1"]
RABBITMQ = ["rabbitmq 5", "rabbitmq 3.1.1"]
MOSQUITTO_QUEUE = 1000


def at(*centres):
    return pytest.mark.parametrize("site", centres, indirect=True)


everywhere = at(*MOSQUITTO, *NATS, *RABBITMQ)


@pytest.fixture(scope="module")
def shared_rabbitmq(tmp_path_factory):
    with Server("rabbitmq", tmp_path_factory.mktemp("rabbitmq")) as server:
        yield server.start()


@pytest.fixture
def site(request, new_gateway, tmp_path):
    make, protocol = request.param.split()
    with Server(make, tmp_path) as own:
        server = request.getfixturevalue("shared_rabbitmq") if make == "rabbitmq" else own.start()
        yield ThirdPartySite(server, 5 if protocol == "5" else protocol, new_gateway, tmp_path)


def once_each(payloads):
    return dict.fromkeys(payloads, 1)


def error_of(site, part):
    """Wait for an error that contains `part`, and return the bridge's state."""
    return site.gateway.wait_for(lambda status: part in (status["error"] or ""))


@everywhere
def test_a_backlog_crosses_in_each_direction(site):
    site.reader().disconnect()
    site.start_gateway("commands/#")
    site.wait_until_subscribed("commands/probe")
    site.pause()
    site.command("commands/valve", *numbers(200))
    site.measure("plant/a", *numbers(500))
    site.resume()
    assert site.wait_for("commands/valve", *numbers(200)) == once_each(numbers(200))
    assert [message.payload for message in site.reader().messages(500)] == numbers(500)
    status = site.gateway.wait_until_sent()
    assert (status["error"], status["resent"], status["sessions_lost"]) == (None, 0, 0)


@everywhere
def test_retained_messages_cross_and_an_exact_filter_fetches_its_own(site):
    """RabbitMQ sends no retained message for the wider filter."""
    site.retain("commands/mode", b"auto")
    site.start_gateway("commands/mode", "commands/#")
    site.gateway.process.client("device").publish("plant/state", b"on", retain=True)
    assert site.wait_for("commands/mode", b"auto") == {b"auto": 1}
    site.gateway.wait_until_sent()
    message = site.reader("plant/state").message()
    assert (message.payload, message.retain) == (b"on", True)
    is_warned = bool(site.gateway.process.lines("commands/#.* overlap"))
    assert is_warned == (site.protocol == 5)


@everywhere
def test_an_edit_of_the_filters_loses_no_waiting_command(site):
    site.start_gateway("commands/#")
    site.wait_until_subscribed("commands/probe")
    site.retain("settings/mode", b"auto")
    site.pause()
    site.command("commands/door/1", *numbers(200))
    site.edit("commands/door/+", "settings/mode")
    site.resume()
    assert site.wait_for("commands/door/1", *numbers(200)) == once_each(numbers(200))
    assert site.wait_for("settings/mode", b"auto") == {b"auto": 1}

    def is_unsubscribed():
        before = site.gateway.status()["skipped"]
        site.command("commands/lamp", b"unwanted")
        site.wait_until_subscribed("commands/door/1")
        return site.gateway.status()["skipped"] == before

    wait_until(is_unsubscribed, every=0.1)


# mosquitto keeps nothing on disk by default. RabbitMQ takes long to start, so its test has both versions of MQTT.
@at("nats-server 3.1.1", "rabbitmq 5")
def test_a_restart_of_the_other_broker_loses_nothing(site, new_gateway, tmp_path):
    sites = [site, ThirdPartySite(site.server, "3.1.1", new_gateway, tmp_path)]
    for one in sites:
        one.reader().disconnect()
        one.start_gateway("commands/#")
    for one in sites:
        one.wait_until_subscribed("commands/probe")
        one.measure("plant/a", *numbers(100))
        one.gateway.wait_until_sent()
    site.pause()
    site.command("commands/valve", *numbers(100))
    site.server.close()
    for one in sites:
        one.measure("plant/a", *numbers(100, first=100))
    site.server.start()
    site.resume()
    assert site.wait_for("commands/valve", *numbers(100)) == once_each(numbers(100))
    for one in sites:
        assert read_distinct(one.reader(), 200) == numbers(200)
        one.wait_until_subscribed("commands/probe")
        assert one.gateway.wait_until_sent()["sessions_lost"] == 0


@at(*MOSQUITTO)
def test_a_restart_that_loses_the_session_is_reported(site):
    site.start_gateway("commands/#")
    site.wait_until_subscribed("commands/probe")
    site.server.start()
    site.wait_until_subscribed("commands/probe")
    assert error_of(site, "lost the session")["sessions_lost"] == 1


@at("mosquitto 5", *NATS, "rabbitmq 5")
def test_readings_wait_while_the_login_is_denied(site):
    reader = site.reader()
    site.password_file.write_text("wrong")
    site.start_gateway()
    site.measure("plant/a", *numbers(10))
    assert error_of(site, "refused the connection")["lag_records"] == 10
    site.password_file.write_text(rabbitmq.PASSWORD)
    site.gateway.process.restart()
    assert read_distinct(reader, 10) == numbers(10)


@everywhere
def test_a_denied_subscription_stops_neither_readings_nor_other_commands(site):
    """RabbitMQ's reset can discard its SUBACK, so only `test_clouds.py` checks that no earlier error misleads."""
    reader = site.reader()
    site.start_gateway("denied/#", "commands/#", backoff="20ms..1m")
    site.measure("plant/a", *numbers(20))
    assert read_distinct(reader, 20) == numbers(20)
    site.wait_until_subscribed("commands/valve")
    if site.make != "mosquitto":  # which grants the filter, and sends nothing for it
        error_of(site, f"refused a subscription to '{site.name}/denied/#'")


@everywhere
def test_a_denied_message_stops_no_other_topic(site):
    reader = site.reader()
    site.start_gateway()
    site.measure("plant/a", b"0")
    site.measure("denied/a", b"secret")
    site.measure("plant/a", *numbers(10, first=1))
    assert read_distinct(reader, 11) == numbers(11)
    if site.make == "rabbitmq":  # it closes the connection
        fate = {"acknowledged": 11, "waiting": 0, "set_aside": 1}
    elif site.protocol == 5:
        fate = {"acknowledged": 11, "waiting": 1, "set_aside": 0}
    else:  # the other broker acknowledges the message, and drops it
        fate = {"acknowledged": 12, "waiting": 0, "set_aside": 0}
    site.gateway.wait_for(lambda status: status.items() >= fate.items())


@at("mosquitto 5", *NATS, "rabbitmq 5")
def test_a_denied_state_topic_costs_no_reading(site):
    reader = site.reader()
    site.start_gateway(state_topic=f"{site.name}/denied/state")
    site.measure("plant/a", *numbers(10))
    if site.make == "rabbitmq":  # it closes each connection
        site.gateway.wait_for(lambda status: status["resent"] > 10)
        site.gateway.bridge["notifications"] = "local"
        site.edit()
    assert read_distinct(reader, 10) == numbers(10)
    assert site.gateway.wait_until_sent()["set_aside"] == 0


@at(*RABBITMQ)
def test_readings_wait_while_a_queue_of_rabbitmq_is_full(site):
    site.reader(name=rabbitmq.SMALL).disconnect()
    # With MQTT 3.1.1, RabbitMQ refuses by not answering.
    site.start_gateway(**{} if site.protocol == 5 else {"ack_timeout": "1s"})
    site.pause()
    readings = numbers(80)
    for topic in range(10):
        site.measure(f"plant/{topic}", *readings[topic::10])
    site.resume()
    retries = 30 if site.protocol == 5 else 1  # with MQTT 5, each topic gets its three attempts
    status = site.gateway.wait_for(lambda status: status["resent"] >= retries or status["set_aside"])
    assert status["acknowledged"] <= rabbitmq.SMALL_QUEUE
    assert status["set_aside"] == 0
    assert set(read_distinct(site.reader(name=rabbitmq.SMALL), 80)) == set(readings)


@at(*MOSQUITTO)
def test_a_full_queue_of_mosquitto_keeps_the_oldest_commands(site):
    site.start_gateway("commands/#")
    site.wait_until_subscribed("commands/probe")
    site.gateway.process.stop()
    site.command("commands/valve", *numbers(MOSQUITTO_QUEUE + 100))
    site.gateway.process.start()
    site.wait_until_subscribed("commands/probe")
    stored = site.stored("commands/valve")
    assert stored == once_each(numbers(len(stored)))
    assert MOSQUITTO_QUEUE - 20 <= len(stored) <= MOSQUITTO_QUEUE  # unacknowledged probes keep their places


@at(*NATS)
def test_readings_wait_while_the_store_of_nats_server_is_full(site, tmp_path):
    site.server.start(f'jetstream {{store_dir: "{tmp_path}", max_file_store: 1MB}}')
    site.reader().disconnect()
    site.start_gateway()
    site.measure("plant/a", *(one.ljust(50_000) for one in numbers(40)))
    status = site.gateway.wait_for(lambda status: status["acknowledged"] and status["error"])
    assert status["lag_records"] > 10
    site.server.start()
    assert [one.strip() for one in read_distinct(site.reader(), 40)] == numbers(40)
