"""An erasure finds every copy that the broker has made of a payload, with all options on that copy payloads."""

import json

import pytest

from tests.erasure.traces import files_with
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.commands import run_at
from tests.harness.raw_client5 import RawClient5

pytestmark = pytest.mark.slow

# Each flat's payloads have its number as a text and as a value. The value also gets into alarms.
ERASED, KEPT = b"47114711", b"80158015"
FILTERS = ["flat/7/#", "spBv1.0/flats/+/7/#", "gateway/spBv1.0/flats/+/7/#"]
LIVE = ["#", "$sparkplug/#", "$highway/#"]
REQUESTS = ["$replay/earliest/#", "$replay/earliest/$highway/#", "$log/earliest/+/flat/#"]
ENTRIES = [
    {"topic": "flat/+/meter", "log": "meters", "history": "1y", "fields": {"kwh": {"alarm": {"above": 1}}}},
    {"topic": "flat/+/command/#", "log": "commands", "mailbox": "flat/%c/command/#", "expires_after": "1d"},
    {"topic": "flat/+/delayed", "log": "delayed", "delay": "1h"},
    {"topic": "flat/+/state", "log": "states", "cleanup": "compact"},
    {"topic": "flat/+/own", "log": "own", "per_topic": True},
    {"topic": "$highway/receipts/#", "log": "receipts"},
    {"topic": "$highway/connections/#", "log": "connections"},
]


def payload_of(mark):
    return b'{"kwh": %b, "contract": "%b"}' % (mark, mark)


@pytest.fixture
def broker(tmp_path):
    """A broker that is also its own gateway: a bridge sends the birth certificates back to it, below a prefix."""
    broker = BrokerProcess(tmp_path)
    broker.tenant_port = free_port()
    births = [{"from": name, "to": "gateway/%t"} for name in ("spBv1.0/#", "$sparkplug/certificates/#")]
    broker.write_config(
        {
            "listeners": {
                "local": {"port": broker.port},
                "flats": {"port": broker.tenant_port, "topic_prefix": "flat/"},
            },
            "topics": ENTRIES,
            "sparkplug_certificates": True,
            "groups": {"billing": {"topic": "flat/#"}},
            "bridges": {
                "loop": {"addresses": [f"127.0.0.1:{broker.port}"], "topics": births},
                "down": {"addresses": [f"127.0.0.1:{free_port()}"], "topics": [{"from": "flat/#"}]},
            },
        }
    )
    with broker:
        yield broker


def session(port, name):
    return RawClient5.connected(port, name, clean_start=False, session_expiry_interval=3600)


def publish_flat(broker, flat, mark):
    """Publish on every kind of topic. The client stays connected, so that the broker keeps its Last Will."""
    payload = payload_of(mark)
    client = RawClient5.connected(broker.port, f"meter-{flat}", will=(f"flat/{flat}/will", payload, 1, True))
    for kind in ("meter", "delayed", "state", "own", "other"):
        client.publish(f"flat/{flat}/{kind}", payload, retain=True, user_property=("contract", mark.decode()))
    for kind in ("command/withdrawn", "command/waiting"):
        client.publish(f"flat/{flat}/{kind}", payload, correlation_data=mark)
    assert run_at(broker, "mailbox", "withdraw", f"flat/{flat}/command/withdrawn", "--apply").code == 0
    for topic in (f"NBIRTH/{flat}", f"DBIRTH/{flat}/boiler"):
        client.publish(f"spBv1.0/flats/{topic}", payload)
    return client


def leave_unacknowledged(broker):
    """Let a session of each kind hold messages in flight, retained ones too. Return the sessions' ports by name."""
    filters = [*LIVE, *REQUESTS, "$share/billing/flat/#", "$fetch/0/flat/7/meter"]
    readers = {f"reader-{number}": (broker.port, topic_filter) for number, topic_filter in enumerate(filters)}
    below_prefix = ["#", "$replay/earliest/#", "$log/earliest/+/7/#", "$fetch/0/7/meter"]
    readers |= {f"tenant-{number}": (broker.tenant_port, one) for number, one in enumerate(below_prefix)}
    for name, (port, topic_filter) in readers.items():
        with session(port, name) as reader:
            reader.auto_ack = False
            assert reader.subscribe((topic_filter, 1))[0] < 0x80
            broker.client("passer-by").close()  # `$highway/#` has no retained message, and needs a connection event
            reader.message()
            reader.ping()
    return {name: port for name, (port, _) in readers.items()}


def topics_with(mark, broker, sessions):
    """Return the topics on which new and resumed subscriptions get a mark."""
    clients = [session(port, name) for name, port in sessions.items()]
    clients.append(RawClient5.connected(broker.port, "new"))
    clients[-1].subscribe(*((topic_filter, 1) for topic_filter in (*LIVE, *REQUESTS, "$end/#")))
    received = []

    def has_all_kinds():
        received.extend(message for client in clients for message in client.waiting_messages())
        kept = {message.topic.removeprefix("$replay/earliest/") for message in received if KEPT in message.payload}
        return kept >= {
            "$sparkplug/certificates/spBv1.0/flats/DBIRTH/8/boiler",
            "gateway/$sparkplug/certificates/spBv1.0/flats/DBIRTH/8/boiler",
            "$highway/alarms/flat/8/meter",
            "$highway/receipts/flat/8/command/withdrawn",
            "flat/8/own",
            "flat/8/state",
            "flat/8/meter",
        }

    wait_until(has_all_kinds, what="that the other flat's messages and copies arrive")
    for client in clients:
        client.close()
    return {message.topic for message in received if mark in message.payload + repr(message.properties).encode()}


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_no_file_and_no_subscription_has_an_erased_payload(broker, end):
    with publish_flat(broker, "7", ERASED), publish_flat(broker, "8", KEPT):
        assert "$sparkplug/certificates/spBv1.0/flats/NBIRTH/7" in topics_with(ERASED, broker, {})
        sessions = leave_unacknowledged(broker)
        with broker.client("last") as client:
            client.publish("flat/8/other", b"all earlier changes are in the journal now")
        getattr(broker, end)()
    assert files_with(broker.data, ERASED)

    assert run_at(broker, "log", "erase", *FILTERS, "--apply").code == 0

    assert files_with(broker.data, ERASED) == []
    broker.start()
    assert topics_with(ERASED, broker, sessions) == set()
    broker.stop()
    assert files_with(broker.data, ERASED) == []


def test_the_readings_that_a_sink_has_republished_are_named_and_can_be_erased_too(tmp_path):
    sinks = {"split": {"topics": ["radio"], "unpack": {"to": "sensors/{id}"}}}
    with BrokerProcess(tmp_path, sinks=sinks) as broker, broker.client("receiver") as client:
        client.subscribe(("sensors/#", 0))
        client.publish("radio", b'{"id": 7, "contract": "%b"}' % ERASED)
        assert ERASED in client.message().payload

    erased = json.loads(run_at(broker, "log", "erase", "radio", "--apply", "--json").out)

    assert any("republished (sensors/{id})" in place for place in erased["out_of_reach"])
    assert run_at(broker, "log", "erase", "sensors/7", "--apply").code == 0
    assert files_with(broker.data, ERASED) == []
