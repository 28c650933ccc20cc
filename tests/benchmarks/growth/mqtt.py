"""A row for each MQTT operation. `Sizes` tells what the broker has.

An operation on one item is repeated `TIMES` times, because a single one costs less than the benchmark can measure.
"""

from functools import partial

from tests.benchmarks.growth import row
from tests.benchmarks.growth.row import ALL, ONE
from tests.benchmarks.growth.sites import COLD, WARM, tenth_of
from tests.harness import packets5
from tests.harness.raw_client5 import RawClient5

ROWS = []
TIMES = 20
operation = partial(row.operation, ROWS)


def _new_names(site, prefix="new"):
    return [f"{prefix}-{site.number}-{number}" for number in range(TIMES)]


def _subscriber(site, *filters, qos=1, **settings):
    client = site.client(**settings)
    assert set(client.subscribe(*((topic_filter, qos) for topic_filter in filters))) == {qos}
    return client


def _time_deliveries(site, topic_filter, topics, payload=b"1", **flags):
    sender = site.client()
    receiver = _subscriber(site, topic_filter, qos=2)
    with site.timing():
        for topic in topics:
            sender.publish(topic, payload, **flags)
            receiver.message()


def _time_subscriptions(site, topic_filter, messages, times=TIMES):
    clients = [site.client() for _ in range(times)]
    with site.timing():
        for client in clients:
            assert client.subscribe((topic_filter, 0)) == [0]
            client.messages(messages)


# Connections.


@operation(ONE)
def connect(site):
    with site.timing():
        for name in _new_names(site):
            site.client(name)


@operation(ONE)
@operation(ONE, common_rules=500)
def connect_with_a_secret_and_a_claim(site):
    names = _new_names(site)
    logins = site.add_users(names)
    with site.timing():
        for name in names:
            _subscriber(site, f"owned/{name}/#", client_id=name, **logins[name])


@operation(ONE)
def connect_and_publish_with_version_5(site):
    with site.timing():
        for name in _new_names(site):
            client = RawClient5.connected(site.port, name, session_expiry_interval=1)
            assert client.publish("new/5", b"1", message_expiry_interval=60) in (0, 0x10)


@operation(ONE)
def take_over(site):
    earlier = {name: site.client(name) for name in _new_names(site)}
    with site.timing():
        for name, client in earlier.items():
            site.client(name)
            client.expect_closed()


@operation(ONE)
def ping(site):
    client = site.client()
    with site.timing():
        for _ in range(TIMES):
            client.ping()


@operation(ONE)
def disconnect(site):
    clients = [_subscriber(site, name) for name in _new_names(site)]
    with site.timing():
        for client in clients:
            client.disconnect()


@operation(ONE)
def will(site):
    watcher = _subscriber(site, "wills/#")
    clients = [site.client(will=(f"wills/{name}", b"gone", 1, False)) for name in _new_names(site)]
    with site.timing():
        for client in clients:
            client.close()
            watcher.message()


@operation(ALL)
def wills_of_a_fleet(site):
    watcher = _subscriber(site, "wills/#")
    clients = [site.client(will=(f"wills/{number}", b"gone", 1, False)) for number in tenth_of(site.sizes.sessions)]
    with site.timing():
        for client in clients:
            client.close()
        watcher.messages(len(clients))


# Sessions.


@operation(ONE)
def resume(site):
    names = _new_names(site)
    site.leave_sessions((name, {}, f"new/{name}") for name in names)
    site.publish(f"new/{name}" for name in names)
    with site.timing():
        for name in names:
            site.client(name, clean=False).message()
    for name in names:
        site.client(name)


@operation(ALL)
@operation(ALL, filters=1000)
def resume_with_a_message_for_each_filter(site):
    site.publish(site.app_topics())
    with site.timing():
        app = site.client("app", clean=False)
        app.messages(site.sizes.filters)
        app.disconnect()


@operation(ALL)
def resume_with_a_backlog(site):
    site.leave_sessions([("away", {}, "backlog/#")])
    topics = [f"backlog/{number % site.sizes.topics}" for number in tenth_of(site.sizes.messages)]
    site.publish(topics)
    with site.timing():
        away = site.client("away", clean=False)
        away.messages(len(topics))
        away.disconnect()


@operation(ONE)
def end_a_session(site):
    names = _new_names(site)
    site.leave_sessions((name, {}, f"new/{name}") for name in names)
    with site.timing():
        for name in names:
            assert not site.client(name).session_present


# Subscriptions.


@operation(ONE)
def subscribe(site):
    client = site.client()
    with site.timing():
        for name in _new_names(site):
            assert client.subscribe((f"new/{name}", 1)) == [1]


@operation(ONE)
def subscribe_with_a_wildcard(site):
    client = site.client()
    with site.timing():
        for name in _new_names(site):
            assert client.subscribe((f"new/{name}/+/#", 1)) == [1]


@operation(ONE)
def subscribe_and_unsubscribe_beside_many_filters(site):
    app = site.client("app", clean=False)
    with site.timing():
        for name in _new_names(site):
            assert app.subscribe((f"app/{name}/v", 1)) == [1]
            app.unsubscribe(f"app/{name}/v")


@operation(ALL)
def subscribe_to_many_filters(site):
    with site.timing():
        _subscriber(site, *site.app_topics())


@operation(ALL, logs=1000)
def subscribe_to_100_wildcards_over_all_logs(site):
    with site.timing():
        _subscriber(site, *(f"dev/+/signal-{site.number}-{number}" for number in range(100)))


@operation(ALL)
@operation(ALL, logs=1000)
def subscribe_to_all_logs_and_leave(site):
    with site.timing():
        _subscriber(site, "dev/#").disconnect()


@operation(ONE)
def unsubscribe(site):
    names = _new_names(site)
    client = _subscriber(site, *names)
    with site.timing():
        for name in names:
            client.unsubscribe(name)


@operation(ALL)
def unsubscribe_from_many_filters(site):
    client = _subscriber(site, *site.app_topics())
    with site.timing():
        client.unsubscribe(*site.app_topics())


# Messages.


@operation(ONE)
def publish_with_qos_0(site):
    _time_deliveries(site, "live/#", ["live/0"] * TIMES, qos=0)


@operation(ONE)
def publish_with_qos_1(site):
    _time_deliveries(site, "live/#", ["live/1"] * TIMES, qos=1)


@operation(ONE)
def publish_with_qos_2(site):
    _time_deliveries(site, "live/#", ["live/2"] * TIMES, qos=2)


@operation(ONE)
def publish_to_new_topics(site):
    _time_deliveries(site, "site/#", _new_names(site, "site/new"))


@operation(ONE, common_rules=500)
def publish_to_10000_new_topics(site):
    with site.timing():
        site.publish(f"site/{number}/{site.number}" for number in range(10_000))


@operation(ONE)
@operation(ONE, logs=1000)
def publish_to_a_new_log(site):
    with site.timing():
        site.publish([f"dev/new-{site.number}/t"])


@operation(ALL)
def publish_to_all_logs(site):
    with site.timing():
        site.publish(f"dev/{number}/t" for number in range(site.sizes.logs))


@operation(ALL)
def publish_to_many_subscribers(site):
    clients = [_subscriber(site, "broadcast") for _ in tenth_of(site.sizes.sessions)]
    with site.timing():
        site.publish(["broadcast"])
        for client in clients:
            client.message()


@operation(ONE)
def fire_and_clear_an_alarm(site):
    sensor = site.client()
    watcher = _subscriber(site, "$highway/alarms/cold/flapping")
    with site.timing():
        for payload in WARM, COLD:
            sensor.publish("cold/flapping", payload)
            watcher.message()


@operation(ONE)
def retain(site):
    _time_deliveries(site, "state/1/+", _new_names(site, "state/1/new"), retain=True)
    site.publish(_new_names(site, "state/1/new"), b"", retain=True)


@operation(ONE)
def get_one_retained_message(site):
    _time_subscriptions(site, "state/2/#", 1)


@operation(ALL)
@operation(ALL, retained=20_000)
def get_all_retained_messages(site):
    _time_subscriptions(site, "state/+/power", site.sizes.retained, times=1)


@operation(ONE)
def send_and_collect_a_command(site):
    sender = site.client()
    with site.timing():
        for name in _new_names(site):
            sender.publish(f"commands/{name}/set", b"1")
            _subscriber(site, f"commands/{name}/#", client_id=name).message()


@operation(ALL)
def collect_a_full_mailbox(site):
    site.publish(["commands/full/set"] * site.sizes.commands)
    with site.timing():
        device = _subscriber(site, "commands/full/#", client_id="full")
        device.messages(site.sizes.commands)
        device.disconnect()


# Shared subscriptions and replays.


@operation(ONE)
def join_and_leave_a_group(site):
    with site.timing():
        for name in _new_names(site):
            _subscriber(site, f"$share/{name}/shared/#").disconnect()


@operation(ONE)
def publish_to_a_group(site):
    _time_deliveries(site, "$share/live/shared/#", ["shared/1"] * TIMES)


@operation(ALL)
def work_off_the_backlog_of_a_group(site):
    site.do("POST groups/workers/seek?to=latest")
    topics = [f"jobs/{number % site.sizes.topics}" for number in tenth_of(site.sizes.messages)]
    site.publish(topics)
    with site.timing():
        worker = _subscriber(site, "$share/workers/jobs/#")
        worker.messages(len(topics))
        worker.disconnect()


@operation(ONE)
def replay_one_topic(site):
    _time_subscriptions(site, "$replay/earliest/meter/1", site.sizes.messages * 9 // 10 // site.sizes.topics, times=1)


@operation(ALL)
def replay_a_log(site):
    _time_subscriptions(site, "$replay/earliest/meter/+", site.sizes.messages, times=1)


@operation(ALL)
@operation(ALL, logs=1000)
def replay_all_logs(site):
    _time_subscriptions(site, "$replay/earliest/dev/#", site.sizes.logs, times=1)


@operation(ONE)
def fetch(site):
    _time_subscriptions(site, "$fetch/0/meter/busy", 1)


@operation(ALL, filters=1000)
def fetch_with_many_pending_requests(site):
    client = RawClient5.connected(site.port, "fetcher")
    client.subscribe(("answers", 0))
    request = packets5.publish("$fetch/0/meter/busy", b"", response_topic="answers")
    with site.timing():
        client.send(request * site.sizes.filters)
        assert all(b"kwh" in answer.payload for answer in client.messages(site.sizes.filters))


@operation(ONE)
def get_a_range(site):
    _time_subscriptions(site, "$range/meter/busy", 1)
