"""A broker with a sink that unpacks, and what it has stored."""

import json
from collections import defaultdict

import pytest

from tests.bridge.conftest import QUICK
from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.http import ask, request
from tests.harness.raw_client import close_all

ENTRIES = [{"topic": "in/#", "log": "in"}, {"topic": "out/#", "log": "out"}]


def sinks(topics=("in/#",), start="latest", **unpack):
    """Return the section with the sink `up`; by default it unpacks what `tags` returns."""
    unpack = unpack or {"each": "vals", "to": "out/{id}"}
    return {"up": {"topics": list(topics), "start": start, "backoff": QUICK["backoff"], "unpack": unpack}}


def tags(**values):
    return json.dumps({"vals": [{"id": name, "val": value} for name, value in values.items()]}).encode()


def publish(broker, topic, *payloads, **options):
    with broker.client("device") as device:
        for payload in payloads:
            device.publish(topic, payload, **options)


def unpacked(broker, name="up"):
    """Wait until the sink has no more to do, and return its state."""
    status = {}

    def is_done():
        status.update(ask(broker, f"bridges/{name}"))
        return status.get("state") == "connected" and status["logs"] and not status["lag_records"]

    wait_until(is_done, every=0.02, what="the sink")
    return status


def stored(broker, logs=("out",), prefix="out/"):
    """Return the contents of some logs by topic. The offsets of a topic increase also from one log to the next."""
    records = []
    for log in logs:
        answer = request(broker.data / "admin.sock", f"/api/v1/logs/{log}/records")
        records += map(json.loads, answer.body.splitlines()) if answer.status == 200 else ()
    found = defaultdict(list)
    for record in sorted(
        (one for one in records if one.get("topic", "").startswith(prefix)), key=lambda one: one["offset"]
    ):
        found[record["topic"]].append(json.loads(record["payload"]))
    return found


def values(broker, logs=("out",)):
    """Return the values that `tags` has sent, by id."""
    return {topic.removeprefix("out/"): [one["val"] for one in found] for topic, found in stored(broker, logs).items()}


@pytest.fixture
def new_broker(tmp_path):
    made = []

    def new_broker(**settings):
        directory = tmp_path / f"broker{len(made)}"
        directory.mkdir()
        made.append(SiteBroker(directory, **{"topics": ENTRIES, **settings}))
        return made[-1].start()

    yield new_broker
    close_all()
    for broker in made:
        if broker.process is not None:
            broker.kill()
