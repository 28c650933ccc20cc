"""A CONNECT or SUBSCRIBE has the same result whatever happens while it waits, at each point where it does."""

from contextlib import closing

import pytest

from tests.broker.model import fleet
from tests.broker.model.simulation import Simulation
from tests.broker.model.trace import repeat

pytestmark = pytest.mark.slow

TOPICS = ["fleet/0/cmd", "reply/0", "jobs/new", "jobs/for/0", "late/0"]
HISTORY = [("publish", TOPICS, 2), ("settle",), ("wait", 4), ("publish", TOPICS, 2), ("restart",)]

# The steps up to a request, which is the last one.
REQUESTS = {
    "resume": [
        ("begin", "archive", 5),
        ("subscribe", "archive", "#", 2),
        *HISTORY,
        ("send_connect", "archive", 3, 0, True),
    ],
    "resume in a group": [
        ("begin", "clerk", 4),
        ("subscribe", "clerk", fleet.SHARE, 2),
        *HISTORY,
        ("send_connect", "clerk"),
    ],
    "subscribe": [*HISTORY, ("begin", "archive", 4), ("send_subscribe", "archive", "#", 2)],
    "subscribe with a plugin": [*HISTORY, ("begin", "archive", 5), ("send_subscribe", "archive", "#", 2)],
    "widen": [
        ("begin", "archive", 5),
        ("subscribe", "archive", "reply/+", 2),
        *HISTORY,
        ("connect", "archive", 1),
        ("send_subscribe", "archive", "#", 2),
    ],
    "begin a group": [*HISTORY, ("begin", "clerk", 5), ("send_subscribe", "clerk", fleet.SHARE, 2)],
    "replay topic logs": [
        *HISTORY,
        ("begin", "viewer", 5),
        ("send_subscribe", "viewer", "reply/#", 2, "replay-from-time"),
    ],
    "replay delayed logs": [
        *HISTORY,
        ("begin", "viewer", 5),
        ("send_subscribe", "viewer", "late/#", 2, "replay-from-time"),
    ],
}


def interruptions(name):
    moves = ("fleet/0/cmd", "settings"), ("jobs/+", "settings"), ("late/+", None), ("reply/+", None)
    return {
        "messages": [("publish", TOPICS, 2), ("publish_on_new_topics", 2)],
        "reloads": [("move", "reload", *moves), ("publish", TOPICS, 2), ("move", "reload", *moves[1:])],
        "permissions": [("deny", ("subscribe", "#", name), ("replay", "#", name)), ("publish", TOPICS, 2)],
        "lost connection": [("drop", name), ("publish_on_new_topics", 2)],
        "crash": [("publish_on_new_topics", 2), ("crash",)],
    }


def count_waits(setup, steps, name):
    """Return how many single steps the broker takes until the client has its answers."""
    with closing(Simulation(**setup)) as simulation:
        for step in steps:
            simulation.do(*step)
        count = 0
        while simulation.ledger.subscribers[name].unanswered:
            assert not simulation.harness.is_idle()
            simulation.do("advance", 1)
            count += 1
    return count


@pytest.mark.sampled
@pytest.mark.parametrize("interruption", interruptions(""))
@pytest.mark.parametrize("kind", REQUESTS)
def test_a_request_is_interrupted_at_each_point_where_it_waits(kind, interruption):
    steps = REQUESTS[kind]
    setup = {"slow_logins": True, "plugins": kind.endswith("plugin"), "cache_bytes": 0}
    name = steps[-1][1]
    waits = count_waits(setup, steps, name)
    assert waits
    for count in range(waits + 1):
        meanwhile = interruptions(name)[interruption]
        repeat(setup, *steps, ("advance", count), *meanwhile, ("settle",), ("publish", TOPICS, 2), ("balance",))
