"""Send commands from a centre to a gateway in the same process."""

import asyncio
import functools

from tests.bridge.in_process import publish

ALL, PRESS = "commands/# in 1", "commands/press/# in 1"
FRESH = {"direction": "in", "from": "commands/#", "max_age": "10s"}


def in_loop(test):
    return functools.wraps(test)(lambda *args, **kwargs: asyncio.run(test(*args, **kwargs)))


def command(centre, topic, *payloads, **settings):
    for payload in payloads:
        publish(centre, f"commands/{topic}", payload, qos=1, packet_id=1, **settings)
        centre.advance(0.01)


def stored(harness):
    reader = harness.connect5("reader")
    reader.subscribe(("$replay/earliest/#", 0))
    return reader.payloads()


def end_session(centre):
    centre.connect5("up-data").drop()


def losses(bridge):
    status = bridge.status()
    return {key: status[key] for key in ("lost", "skipped", "set_aside", "expired", "sessions_lost") if status[key]}
