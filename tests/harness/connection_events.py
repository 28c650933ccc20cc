"""Read the stored connection events of a broker in its own process."""

import json

from tests.harness.broker_process import wait_until
from tests.harness.http import request

ENTRY = {"topic": "$highway/connections/#", "log": "connections"}
ONLINE = "online"  # stands for a connect in a list of reasons


def stored_events(broker, client_id=None):
    """Return the payloads of one client's events, or of all, oldest first."""
    answer = request(broker.data / "admin.sock", "/api/v1/logs/connections/records")
    assert answer.status == 200, answer.body
    events = [json.loads(record["payload"]) for record in answer.lines()]
    return [event for event in events if client_id in (None, event["client"])]


def reasons_of(events):
    return [event.get("reason", ONLINE) for event in events]


def expect_reasons(broker, client_id, *reasons):
    """Wait until a client has as many events as `reasons`, compare them, and return them."""
    wait_until(lambda: len(stored_events(broker, client_id)) >= len(reasons), what=f"{reasons} of {client_id}")
    events = stored_events(broker, client_id)
    assert reasons_of(events) == list(reasons)
    return events


def wait_for_queued_events(broker):
    """Wait until a broker has stored the events that it has queued. They precede those of a new client."""
    with broker.client("") as marker:
        peer = "{}:{}".format(*marker.socket.getsockname())
        wait_until(lambda: any(event["peer"] == peer for event in stored_events(broker)), what="the marker's event")
