"""A broker whose bridges, sinks and groups are renamed or removed, and the targets that they send to."""

import json
import re
import shlex
import threading
from contextlib import ExitStack, contextmanager

import pytest

from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.databases import Postgresql
from tests.harness.http import ask
from tests.harness.jobs import shown
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all
from tests.harness.raw_client import close_all
from tests.harness.timing import PATIENCE_S

TOPICS = [{"topic": "plant/#", "log": "plant"}, {"topic": "out/#", "log": "out"}]
BACKOFF = "20ms..100ms"
COLUMNS = {"n": {"type": "integer", "required": True}}
WAYS = ["reload", "start"]


@pytest.fixture
def new_site(tmp_path_factory):
    with ExitStack() as stack:

        def new_site(**settings):
            site = SiteBroker(tmp_path_factory.mktemp("site"), **{"topics": TOPICS, **settings})
            stack.callback(lambda: site.process is None or site.kill())
            return site.start()

        yield new_site
        close_all()


@pytest.fixture(scope="module")
def postgresql():
    with Postgresql() as server:
        yield server


@pytest.fixture
def database(postgresql):
    postgresql.query("DROP TABLE IF EXISTS readings, others, highway_positions")
    return postgresql


# Sections, and what their targets have got.


def sink(topics=("plant/#",), **keys):
    return {"topics": list(topics), "backoff": BACKOFF, **keys}


def to_web(web, **keys):
    return sink(http={"url": web.url}, columns=COLUMNS, **keys)


def in_web(web):
    return [row["n"] for request in web.taken for row in json.loads(request.body)]


def to_table(database, table="readings", **keys):
    target = {"url": database.url, "password": {"file": str(database.password)}, "table": table}
    return sink(postgresql=target, columns=COLUMNS, **keys)


def in_table(database, table="readings"):
    return [n for (n,) in database.query(f"SELECT n FROM {table} ORDER BY n")]


def bridge(port, *rules, **keys):
    topics = list(rules) or [{"from": "plant/#"}]
    return {"addresses": [f"127.0.0.1:{port}"], "topics": topics, "backoff": BACKOFF, **keys}


def in_log(broker, topic_filter="plant/#"):
    return [json.loads(record.payload)["n"] for record in read_log(broker.port, topic_filter)]


# Messages.


def publish(broker, *numbers, topic="plant/a"):
    publish_all(broker.port, topic, [json.dumps({"n": number}).encode() for number in numbers])


def status_when(site, name, condition):
    """Wait until the status of a bridge or sink fulfils a condition, and return it."""
    status = {}

    def is_fulfilled():
        status.update(ask(site, f"bridges/{name}"))
        return "state" in status and condition(status)

    try:
        wait_until(is_fulfilled, every=0.03)
    except AssertionError:
        raise AssertionError("\n".join([str(status), *site.stderr[-20:]])) from None
    return status


def sent(site, name):
    return status_when(site, name, lambda one: one["state"] == "connected" and one["logs"] and not one["lag_records"])


def command(site, *words):
    ran = site.run(*words)
    assert ran.code == 0, ran.err
    return ran.out.decode() + ran.err


def pause(site, name):
    command(site, "bridge", "pause", name)
    status_when(site, name, lambda one: one["state"] == "paused")


def resume(site, name):
    command(site, "bridge", "resume", name)
    return sent(site, name)


def leave_backlog(site, name="old"):
    """Let a bridge or sink send 0 and 1, and pause it before 2 and 3."""
    publish(site, 0, 1)
    sent(site, name)
    pause(site, name)
    publish(site, 2, 3)


@contextmanager
def message_in_flight(site, web):
    """Let the web server delay its answer to a new message."""
    is_asked, may_answer = threading.Event(), threading.Event()

    def answer(_):
        is_asked.set()
        may_answer.wait(PATIENCE_S)
        return 200, {}

    web.answer = answer
    publish(site, 9)
    assert is_asked.wait(PATIENCE_S)
    try:
        yield
    finally:
        may_answer.set()


def jobs_of(site, group):
    """Finish all jobs of a group, and return their numbers."""
    with site.client("worker") as member:
        count = shown(site, group)["waiting"]
        member.subscribe((group, 1))
        numbers = [json.loads(job.payload)["n"] for job in member.messages(count)]
        wait_until(lambda: not shown(site, group)["unacknowledged"])
    wait_until(lambda: not shown(site, group)["members"])
    return numbers


# Edits.


def problems(site):
    """Return the texts of the health problems that edits have caused."""
    return [one["text"] for one in ask(site, "status")["attention"] if one["kind"] == "topics"]


def refusal(site, *flags, **changes):
    """Edit the file, and return why a reload is refused."""
    site.edit(**changes)
    ran = site.run("reload", *flags)
    assert ran.code != 0, ran.out
    return ran.err


def restart(site, **changes):
    assert site.stop() == 0
    site.edit(**changes)
    site.start()


def objection(site, way, **changes):
    """Apply an edit by a reload or a start, and return the refusal or the health problem."""
    if way == "reload":
        return refusal(site, **changes)
    restart(site, **changes)
    wait_until(lambda: problems(site), what="a health problem")
    return "\n".join(problems(site))


def apply_quietly(site, way, **changes):
    """Apply an edit that must need no flag, and leave no health problem."""
    if way == "reload":
        site.reload(**changes)
    else:
        restart(site, **changes)
    assert "highway reload" not in site.reload()  # a reload repeats the advice for all that waits
    assert not problems(site)


def advised(text):
    """Return the words of the first command that a text advises."""
    return shlex.split(re.search(r"`highway (reload[^`]*)`", text)[1])


def follow(site, text):
    said = command(site, *advised(text))
    wait_until(lambda: "`highway reload" not in "".join(problems(site)), what="the end of the advice")
    return said
