"""Ways in which neglect fills the stores of a broker. Each returns what the broker must then report.

Each store has two sizes, ten times apart. Sizes are derived from the constants at which the broker changes its method,
so that there is a site on each side.
"""

import asyncio
import json
import random
from typing import NamedTuple

from highway.broker.delivery.groups.cursor import MAX_HELD_BACK
from highway.broker.devices import MAX_REFUSALS
from highway.broker.logs.backlog import MAX_BACKLOG
from highway.broker.operations.lag import MAX_EXAMINED
from highway.server.health.census import FAR_BEHIND
from highway.server.http.lists.name_order import _MAX_KNOWN
from highway.server.http.measurements.sampler import MAX_LOGS
from highway.server.http.routes.metrics import MAX_UNNAMED_GROUPS
from tests.server.worn.site import FIELDS, message

# The larger size is several times the longest step of fixed length, which has 500 items.
FLEET = 210
MANY_LOGS = MAX_LOGS + 10  # all other sites are below this limit
STORES = {}  # the smaller size, by the function that fills the store


class Report(NamedTuple):
    problems: set[str]  # the kinds in the health list
    figures: dict[str, object]  # by the name of a request, and the path in its answer


def store(size):
    def register(fill):
        STORES[fill] = size
        return fill

    return register


def around(limit):
    """Return the smallest size whose tenfold exceeds a limit."""
    return limit // 10 + 1


def names(prefix, count):
    return [f"{prefix}{number}" for number in range(count)]


def readings(count, sensors=10, temp=1):
    each = [message(f"plant/{name}/reading", json.dumps({"temp": temp})) for name in names("s", sensors)]
    return [each[number % sensors] for number in range(count)]


def commands(count):
    return [message("plant/all/command")] * count


def rules(*acl):
    return {"anonymous": True, "acl": list(acl)}


def uplink(address):
    return {"centre": {"addresses": [address], "topics": [{"from": "plant/+/reading", "to": "site7/%t"}]}}


# Sessions.


async def _sleep_through_commands(site, sensors, missed):
    own_topics = [{"allow": "subscribe", "topic": topic} for topic in ("plant/%c/#", "plant/all/#")]
    await site.start(auth=rules({"allow": "publish", "topic": "#"}, *own_topics))
    await site.visit(names("s", sensors), "plant/{}/command", "plant/all/command")
    await site.publish(commands(missed))
    figures = {"clients.total": sensors, "session.lag": missed, "overview.state.readers.0.lag": missed}
    return Report({"behind"} if missed >= FAR_BEHIND else set(), figures)


@store(FLEET)
async def sleepers(site, size):
    return await _sleep_through_commands(site, size, missed=2)


@store(MAX_EXAMINED // 10)
async def commands_that_are_examined(site, size):
    return await _sleep_through_commands(site, 20, missed=size)


@store(MAX_EXAMINED)
async def commands_that_are_only_listed(site, size):
    return await _sleep_through_commands(site, 20, missed=size)


@store(MAX_BACKLOG)
async def commands_beyond_the_backlog(site, size):
    return await _sleep_through_commands(site, 20, missed=size)


@store(FLEET)
async def abandoned_sessions(site, size):
    await site.start()
    await site.visit(names("s", size), "plant/+/command")
    await site.publish(commands(FAR_BEHIND))
    return Report({"behind"}, {"clients_behind.total": size, "sessions.0.lag": FAR_BEHIND})


@store(FLEET)
async def one_stopped_subscriber_after_a_crash(site, size):
    await site.start()
    await site.visit(names("s", size), "plant/{}/command")
    await site.visit(["archive"], "plant/+/command")
    await site.publish(commands(FAR_BEHIND))
    await site.crash()
    return Report({"behind"}, {"status.attention.0.subject.name": "archive", "sessions.0.client": "archive"})


@store(FLEET)
async def connected_clients(site, size):
    await site.start()
    await site.connect(names("s", size), "plant/{}/command", receive_maximum=1)
    await site.publish([message(f"plant/s{size - 1}/command")] * 2)
    return Report({"stuck"}, {"status.clients_connected": size, "sessions.0.client": f"s{size - 1}"})


@store(MANY_LOGS)
async def topic_logs(site, size):
    await site.start([{"topic": "meters/+", "log": "meters", "per_topic": True}])
    await site.publish(map(message, names("meters/m", size)))
    await site.visit(["s0"], "meters/#")
    await site.publish(map(message, names("meters/m", size)))
    return Report(set(), {"session.lag": size, "clients.clients.0.lag": size})


@store(MANY_LOGS)
async def topic_logs_of_a_live_subscriber(site, size):
    await site.start([{"topic": "meters/+", "log": "meters", "per_topic": True}])
    await site.publish(map(message, names("meters/m", size)))
    await site.connect(["s0"], "meters/#")
    return Report(set(), {"session.lag": 0, "session.state": "LIVE", "overview.state.logs.0.live": 1})


async def _flood(site, sensors, missed):
    await site.start(
        [
            {
                "topic": "yard/#",
                "log": "yard",
                "retention_bytes": "1MiB",
                "segment_bytes": "64KiB",
                "flush_bytes": "32KiB",
            }
        ]
    )
    await site.visit(names("s", sensors), "yard/{}")
    await site.publish(map(message, names("yard/s", sensors) * missed))
    await site.publish(message("yard/camera", random.Random(seed).randbytes(50_000).hex()) for seed in range(60))
    await asyncio.sleep(120)
    assert site.broker.core.storage.logs["yard"].log_start_offset >= sensors * missed
    return Report(set(), {"session.lag": missed, "clients_behind.total": sensors})


@store(FLEET)
async def copies_for_many_sessions(site, size):
    return await _flood(site, size, missed=1)


@store(MAX_EXAMINED)
async def many_copies_for_each_session(site, size):
    return await _flood(site, 5, missed=size)


# Groups.


@store(MAX_UNNAMED_GROUPS)
async def abandoned_groups(site, size):
    await site.start()
    await site.visit(names("s", size), "$share/{}/plant/+/command")
    await site.publish(commands(FAR_BEHIND))
    return Report({"behind"}, {"status.groups": size, "group.waiting": FAR_BEHIND})


@store(around(MAX_HELD_BACK))
async def parked_jobs(site, size):
    await site.start(groups={"s0": {"topic": "jobs/#", "ordered": True}, "nobody": {"topic": "jobs/#"}})
    await site.connect(["s0"], "$share/s0/jobs/#")
    await site.publish([message("jobs/press")] * size)
    return Report({"behind", "stuck"} if size > MAX_HELD_BACK else set(), {"group.unacknowledged": 1})


@store(around(MAX_HELD_BACK))
async def held_jobs(site, size):
    auth = rules({"deny": "subscribe", "topic": "jobs/north/#"}, {"allow": ["publish", "subscribe"], "topic": "#"})
    await site.start(groups={"s0": {"topic": "jobs/#"}}, auth=auth)
    await site.connect(["s0"], "$share/s0/jobs/#")
    await site.publish(message(f"jobs/north/{number % 10}") for number in range(size))
    return Report({"behind", "denied"} if size > MAX_HELD_BACK else {"denied"}, {"group.waiting": size})


# Publishers.


@store(FLEET)
async def sensors(site, size):
    await site.start()
    await site.publish(readings(size, size))
    return Report(set(), {"sensors.total": size})


@store(around(_MAX_KNOWN))
async def retained(site, size):
    await site.start(limits={"max_retained": size})
    await site.publish(message(topic, retain=True) for topic in names("jobs/", size + 1))
    return Report({"storage"}, {"retained.total": size})


@store(around(MAX_REFUSALS))
async def refusals(site, size):
    events = {"topic": "$highway/connections/#", "log": "connections"}
    await site.start([events], auth=rules({"allow": "publish", "topic": "plant/#"}))
    await site.visit(names("cron", size), expiry=0, then=message("old/reading"))
    return Report(set(), {"refusals.total": min(size, MAX_REFUSALS)})


@store(FLEET)
async def producers(site, size):
    await site.start()
    stamps = ([("highway-producer", name), ("highway-sequence", "1")] for name in names("run", size))
    await site.publish(message("meter/total", user_property=stamp) for stamp in stamps)
    return Report(set(), {"status.publish_received": size})


@store(2)
async def gaps(site, size):
    await site.start()
    for _ in range(size):
        await site.publish(readings(10))
        await site.crash()
    return Report(set(), {"sensors.total": 10})


# Bridges and sinks.


@store(FLEET)
async def dead_letters(site, size):
    columns = {"temp": {"type": "float", "required": True}}
    http = {"url": f"http://{await site.web_server()}/rows"}
    await site.start(sinks={"hook": {"topics": ["mixed/#"], "columns": columns, "http": http}})
    await site.publish([message("mixed/a", '{"door": 1}'), message("mixed/b", '{"temp": 1}')] * size)
    return Report({"bridge"}, {"bridges.1.set_aside": size})


@store(FLEET)
async def blocked_topics(site, size):
    centre = await site.centre(auth=rules({"allow": "publish", "topic": "$SYS/broker/connection/#"}))
    await site.start(bridges=uplink(centre))
    await site.publish(readings(2 * size, size))
    return Report({"bridge"}, {"bridges.0.waiting": 2 * size})


@store(1000)
async def link_down(site, size):
    address = site.dead_address()
    hook = {"topics": ["plant/#"], "http": {"url": f"http://{address}/"}}
    await site.start(bridges=uplink(address), sinks={"hook": hook})
    await site.publish(readings(size))
    return Report({"bridge"}, {"bridges.0.lag_records": size})


# Alarms.


@store(FLEET)
async def open_alarms(site, size):
    await site.start([{"topic": "old/+", "log": "old", "fields": FIELDS, "silent_after": "5s"}])
    await site.publish(message(topic, '{"temp": 30}') for topic in names("old/s", size))
    return Report({"alarm", "silent"}, {"alarms.total": 2 * size})


@store(FLEET)
async def past_alarms(site, size):
    await site.start()
    await site.publish((readings(10, temp=30) + readings(10)) * (size // 10))
    return Report(set(), {"alarms.total": 0, "past.alarms.49.value": 30})


@store(FLEET)
async def gateway_alarms(site, size):
    await site.start()
    now_ms = site.broker.core.clock.now_ms()
    alarm = json.dumps({"state": "silent", "time_ms": now_ms, "last_ms": now_ms - 60_000, "silent_after_ms": 60_000})
    await site.publish(message(f"site{number // 2}/$highway/alarms/cold/s{number}", alarm) for number in range(size))
    return Report({"alarm"}, {"alarms.total": size})
