"""Workers and jobs for the tests of groups."""

from dataclasses import replace
from functools import partial

from highway.broker.operations import groups
from tests.broker.harness import end_removed_groups
from tests.harness import packets, packets5

GROUP = "$share/workers/jobs/#"
NAMED = {GROUP.encode(): None}


def publish(harness, numbers, topic="jobs/print", qos=1):
    app = harness.connect("app")
    app.send(
        b"".join(packets.publish(topic, b"%d" % number, qos=qos, packet_id=number % 60_000 + 1) for number in numbers)
    )
    app.drop()


def worker(harness, name="pod", *, group=GROUP, qos=1, **settings):
    client = harness.connect5(name, **settings)
    assert client.subscribe((group, qos)) == [qos]
    return client


def work(client):
    """Acknowledge all jobs that come, and return their numbers."""
    return [int(message.payload) for message in client.drain()]


def numbers(jobs):
    return [int(job.payload) for job in jobs]


def finish(client, *jobs):
    client.send(b"".join(packets5.ack(0x40, job.packet_id) for job in jobs))


def leave(client, reason_code=0):
    client.send(packets5.disconnect(reason_code))


def configure(harness, **changes):
    before, harness.settings = harness.settings, replace(harness.settings, **changes)
    harness.broker.reconfigure(harness.settings)
    end_removed_groups(harness.broker, before.named_groups)
    harness.settle()


def operate(harness, operation, *arguments, **options):
    """Run an operator's coroutine, and return its result or raise its error."""
    results = []
    harness.broker.core.lookups.run(groups.LOOKUPS, lambda: operation(*arguments, **options), results.append)
    harness.settle()
    (result,) = results
    if isinstance(result, Exception):
        raise result
    return result


def group(harness, name=GROUP):
    return groups.group_of(harness.broker, name)


def shown(harness, name=GROUP):
    return operate(harness, groups.group_detail, group(harness, name), 2.0)


def skip(harness, **choice):
    message, _ = operate(harness, groups.skip_message, group(harness), **choice)
    return message


def seek(harness, text):
    return operate(harness, partial(groups.seek_group, may_skip=True), harness.broker, group(harness), text).positions
