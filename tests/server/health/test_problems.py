"""The broker reports its own health problems: first the rules alone, then a broker that has no HTTP port to query."""

import errno
import random
from contextlib import suppress
from itertools import pairwise

import pytest

from highway import Broker
from highway.errors import DiskFailedError
from highway.server.health.finding import HealthFinding
from highway.server.health.kinds import FAILED_FOR_S, ProblemKind
from highway.server.health.problems import CALM_S, FORGET_S, HealthProblems
from highway.server.health.watch import LOOK_S
from tests.harness import packets
from tests.harness.broker_process import free_port, wait_until
from tests.harness.depth import seeds
from tests.harness.http import request
from tests.harness.journal_writes import failing_journals
from tests.harness.raw_client import RawClient
from tests.harness.timing import PATIENCE_S
from tests.server.health.notifications import Looks, Phone, notify, told
from tests.sinks.mail_server import IGNORE_PGPY
from tests.sinks.servers import WebServer

pytestmark = IGNORE_PGPY

FULL = HealthFinding(ProblemKind.READ_ONLY, "full")
FREE = "The broker accepts messages again"
DOWN = HealthFinding(ProblemKind.FORWARDER_FAILS, "down", "Bridge up")


def test_a_health_problem_is_told_at_its_beginning_and_at_its_end():
    looks = Looks()
    assert looks.during(LOOK_S, FULL) == ["full!"]
    assert looks.during(3600, FULL._replace(text="still full")) == []
    assert looks.during(3600) == [f"{FREE}, after 1h!"]


def test_a_short_failure_is_not_told_but_one_with_short_breaks_is():
    looks = Looks()
    assert looks.during(FAILED_FOR_S, DOWN) + looks.during(60) == []
    told = [looks.during(30, DOWN) + looks.during(LOOK_S) for _ in range(6)]
    assert told == [[], [], [], [], [], ["down"]]


def test_a_problem_that_becomes_urgent_is_told_again_and_has_an_urgent_all_clear():
    looks, absent = Looks(), HealthFinding(ProblemKind.GATEWAY_ABSENT, "door", "site7")
    assert looks.during(60, absent) == ["door"]
    assert looks.during(60, absent._replace(kind=ProblemKind.GATEWAY_ABSENT_URGENT, text="leak")) == ["leak!"]
    assert looks.during(60, absent) == []
    assert looks.during(60) == ["Gateway site7 no longer holds up an alarm, after 3m!"]


def test_a_warning_that_becomes_an_error_is_told_again():
    looks, ending = Looks(), HealthFinding(ProblemKind.CERTIFICATE_EXPIRES, "expires", "It")
    assert looks.during(60, ending) == ["expires"]
    assert looks.during(60, ending._replace(kind=ProblemKind.CERTIFICATE_EXPIRED, text="has expired")) == [
        "has expired"
    ]
    assert looks.during(60) == ["It is renewed, or no longer in use, after 2m"]


@pytest.mark.parametrize(
    ("finding", "remind_h", "after"),
    [(DOWN, None, []), (DOWN, 1, ["1d", "2d"]), (DOWN, 48, ["2d"]), (FULL, 20, ["20h", "1d16h"])],
)
def test_a_lasting_problem_is_repeated_with_remind_at_most_daily_unless_urgent(finding, remind_h, after):
    problems, phone = HealthProblems(), Phone()
    phone.remind_ms = remind_h and remind_h * 3_600_000
    for now in range(0, 50 * 3600, 60):
        problems.update([finding], {"phone": phone}, now, "here")
    reminders = [f"{finding.text} (reminder, after {time})" for time in after]
    assert [text.removesuffix("!") for text in phone] == [finding.text, *reminders]


def test_a_new_sink_learns_what_is_open_and_gets_no_end_without_a_beginning():
    looks = Looks()
    looks.during(30, FULL)
    second = looks.phones["second"]
    looks.during(30, FULL)
    third = looks.phones["third"]
    looks.during(60)
    assert (second, third) == (["full!", f"{FREE}, after 1m!"], [])


@pytest.mark.parametrize("seed", seeds(10))
def test_a_flapping_health_problem_causes_no_flood_and_never_looks_over_while_it_lasts(seed):
    generator, looks = random.Random(seed), Looks()
    longest_s = generator.choice([20, 200, 2000, 10_000])
    ends = []
    while looks.now < 86_400:
        looks.during(generator.uniform(LOOK_S, longest_s), FULL)
        assert looks.phones["first"][-1] == "full!"
        if looks.during(generator.uniform(LOOK_S, longest_s)):
            ends.append(looks.now)
    looks.during(CALM_S[-1] + 2 * LOOK_S)
    words = [sentence.partition(",")[0] for sentence in looks.phones["first"]]
    assert words == ["full!", FREE] * (len(words) // 2)
    assert all(after - before >= CALM_S[-1] for before, after in pairwise(ends[1:]))
    looks.during(FORGET_S)
    assert len(looks.during(LOOK_S, FULL) + looks.during(CALM_S[0] + LOOK_S)) == 2


# A running broker.


@pytest.fixture
def web(monkeypatch):
    monkeypatch.setattr("highway.server.health.watch.LOOK_S", 0.05)
    monkeypatch.setattr("highway.server.health.problems.CALM_S", (0.2, 600))
    with WebServer() as server:
        yield server


@pytest.mark.slow
def test_failures_reach_the_other_urls_and_status_shows_them_without_a_backlog(
    tmp_path, web, monkeypatch, task_failures
):
    def fail(*_):
        raise RuntimeError("a secret")

    monkeypatch.setattr(ProblemKind.FORWARDER_FAILS.row, "notify_after_s", 0.2)
    monkeypatch.setattr("highway.alarms.silence.watch.DeviceWatch._run", fail)
    web.answer = lambda asked: (503 if asked.path == "/dead" else 200, {})
    sinks = {
        "mail": notify(tmp_path, web, "mail", "dead"),
        "night": notify(tmp_path, web, "night", only="urgent"),
        "door": notify(tmp_path, web, "door", topics=["door/#"]),
    }
    port = free_port()
    bridges = {"up": {"addresses": [f"127.0.0.1:{port}"], "topics": ["plant/# out 1"], "backoff": "100ms"}}
    with Broker({"sinks": sinks, "bridges": bridges}) as broker:
        wait_until(lambda: len(told(web, "mail")) == 3)
        bridge, url, task = sorted(told(web, "mail"))
        assert bridge.startswith("Bridge up is not connected: ")
        assert url.startswith("Sink mail: line 2 (json): ")
        assert task.startswith("The task 'watch the devices' has failed with an internal error (RuntimeError)")
        shown = [item["text"] for item in request(broker.data_dir / "admin.sock", "/api/v1/status").json()["attention"]]
        assert sorted(shown)[:2] == [bridge, url]
        assert len(shown) == 3

        web.answer = lambda _: (200, {})
        with Broker({"listeners": {"local": {"port": port}}}):
            wait_until(lambda: len(told(web, "dead")) == len(told(web, "mail")) == 5)
    ends = sorted(sentence.partition(", after ")[0] for sentence in told(web, "mail")[3:5])
    assert ends == ["Bridge up no longer fails", "Sink mail: line 2 (json) no longer fails"]
    assert told(web, "dead")[:5] == told(web, "mail")[:5]
    assert told(web, "night") == told(web, "door") == []
    assert "secret" not in "".join(told(web, "mail"))
    assert {name for name, _ in task_failures} == {"watch the devices"}
    task_failures.clear()


def publish(broker):
    with RawClient.connected(broker.port, "sensor") as sensor:
        sensor.send(packets.publish("cold/box", b"-20"))


def test_a_full_disk_is_urgent_and_so_is_its_end(tmp_path, web, monkeypatch):
    monkeypatch.setattr("highway.storage.maintenance.full_disk._PROBE_S", 0.05)
    with Broker({"sinks": {"night": notify(tmp_path, web, "night", only="urgent")}}) as broker:
        with failing_journals(errno.ENOSPC):
            publish(broker)
            wait_until(lambda: told(web, "night"))
        wait_until(lambda: len(told(web, "night")) == 2)
    beginning, end = told(web, "night")
    assert beginning.startswith("The broker is read-only, so it accepts no messages and raises no alarms: ")
    assert end.startswith("The broker accepts messages again, after ")


def test_an_error_in_the_wait_for_disk_space_does_not_leave_the_broker_read_only(
    tmp_path, web, monkeypatch, task_failures
):
    monkeypatch.setattr("highway.storage.maintenance.full_disk._PROBE_S", 0.05)
    monkeypatch.setattr("highway.tasks.FIRST_PAUSE_S", 0.05)
    with Broker({"sinks": {"night": notify(tmp_path, web, "night", only="urgent")}}) as broker:
        with failing_journals(errno.ENOSPC), monkeypatch.context() as disk:
            disk.setattr("highway.storage.maintenance.full_disk.SpaceGuard._try", None)
            publish(broker)
            wait_until(lambda: len(task_failures) > 1)
        wait_until(lambda: "accepts messages again" in "".join(told(web, "night")))
    assert {name for name, _ in task_failures} == {"wait for disk space"}
    task_failures.clear()


def test_a_broker_whose_disk_fails_says_so_before_it_stops(tmp_path, web, monkeypatch):
    monkeypatch.setattr("highway.server.health.watch.LOOK_S", 3600)
    monkeypatch.setattr("highway.sinks.notify.urls.LAST_ATTEMPT_S", PATIENCE_S)  # it may have to load Apprise
    broker = Broker({"sinks": {"night": notify(tmp_path, web, "night", only="urgent")}}).__enter__()
    with RawClient.connected(broker.port, "sensor") as sensor, failing_journals(errno.EIO):
        with suppress(ConnectionError):  # a write of its own may stop the broker first
            sensor.send(packets.publish("cold/box", b"-20"))
        wait_until(broker._run.ended.done)
    with pytest.raises(DiskFailedError):
        broker.__exit__()
    (sentence,) = told(web, "night")
    assert sentence.startswith("The broker has to stop, so it accepts no messages")


@pytest.mark.slow
def test_the_alert_for_a_postponed_alarm_goes_to_the_sinks_of_that_alarm(site):
    def sink(name, customer, **keys):
        return name, notify(site.folder, site.web, name, topics=[f"$highway/alarms/{customer}/#"], **keys)

    def overdue(*_, urgent):
        return {"mall": [b"clinic/door", b"muted/door"] if urgent else [b"shop/door"]}

    sinks = dict([sink(name, name) for name in ("bakery", "shop", "muted")])
    sinks |= [sink(f"{name}-phone", name, only="urgent") for name in ("clinic", "shop")]
    site.start(sinks=sinks)
    site.command("alarms", "mute", "muted/#", "--for", "1h")
    with site.patched("highway.alarms.values.check.ValueAlarms.absent_gateways", overdue):
        wait_until(lambda: site.mails("an urgent alarm"))
    wait_until(lambda: site.mails("no longer holds up"))
    site.stop()  # sends what still waits

    got = {name: [line for line in told(site.web, name) if "mall" in line] for name in ("mail", *sinks)}
    assert {name: len(lines) for name, lines in got.items() if lines} == {"mail": 2, "shop": 2, "clinic-phone": 2}
    assert "a pending alarm" in got["shop"][0]
