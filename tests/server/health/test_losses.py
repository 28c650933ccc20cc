"""Losses and rejections across restarts, reloads and upgrades, and what is no loss."""

import threading

import pytest

from highway.foundations.stored_keys import HEALTH_RECEIPT
from highway.server.health.kinds import ProblemKind
from tests.harness.broker_process import free_port, wait_until
from tests.harness.timing import PATIENCE_S
from tests.server.health import examples
from tests.server.health.examples import EXAMPLES, GOOD, RENAMED, REQUIRED
from tests.server.health.running_site import DAY_S, METERS
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = [pytest.mark.slow, IGNORE_PGPY]


def losses(site):
    return [one.text.partition(",")[0] for one in site.found(ProblemKind.FORWARDER_LOSS)]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "kind",
    [ProblemKind.FORWARDER_LOSS, ProblemKind.ALARM_CHECK_LOSS, ProblemKind.HISTORY_LOSS, ProblemKind.HISTORY_CUT],
)
def test_a_loss_outlasts_a_restart_and_a_reload_and_is_notified_once(site, kind):
    with EXAMPLES[kind](site) as words:
        wait_until(lambda: site.settled_mails(words))
        site.restart()
        site.mail["backoff"] = "200ms"
        site.write(**site.config)
        site.command("reload")
        site.pass_time(DAY_S // 2)
        (finding,) = site.found(kind)
        assert words in finding.text
        assert len(site.settled_mails(words)) == 1
        site.stop()
    site.restart()
    wait_until(lambda: site.mails(finding.all_clear))
    assert not site.found(kind)
    assert not list(site.call(site.core.storage.meta.items, HEALTH_RECEIPT))


def test_a_notification_that_was_not_delivered_is_sent_after_a_restart(site):
    site.answer(mail=503)
    with examples.forwarder_loss(site) as words:
        wait_until(lambda: losses(site))
        site.stop()
        site.answer()
        site.restart()
        assert len(site.settled_mails(words)) == 1


def test_a_loss_that_goes_on_is_one_finding_and_a_later_one_counts_from_zero(site):
    examples.start_with_paused_sink(site)
    for total, hours_later, recent in (2, 0, 2), (4, 20, 4), (6, 20, 6), (8, 24, 2):
        assert len(site.settled_mails("has lost")) == (total > 2)
        site.pass_time(hours_later * 3600)
        site.publish(GOOD, GOOD)
        site.expire()
        site.wait_for_counter("billing", "lost", total)
        assert losses(site) == [f"Sink billing has lost {recent} messages"]


def test_a_loss_at_the_start_is_reported_without_the_counter_of_an_earlier_release(site):
    examples.start_with_paused_sink(site)
    site.reloader.bridges.by_name["billing"].positions.memory.lost = 1000
    site.restart()
    site.wait_for_counter("billing", "lost", 1000)
    assert not site.found()
    site.publish(GOOD, GOOD)
    site.stop()
    site.pass_time(7200)
    site.restart()
    wait_until(lambda: site.mails("Sink billing has lost 2 messages"))


def test_looking_at_a_known_loss_writes_nothing(site):
    with examples.forwarder_loss(site) as words:
        wait_until(lambda: site.settled_mails(words))

        def look():
            with site.patched(type(site.core.storage), "put", lambda _storage, puts, *_, **__: written.extend(puts)):
                site.reloader.bridges.by_name["billing"].positions.store()
                site.watch._look()
                site.health.findings()

        written = []
        site.call(look)
        assert written == []


@pytest.mark.parametrize(("max_age", "expected"), [("10m", []), ("7d", ["Bridge up has lost 2 messages"])])
def test_deleted_messages_that_max_age_would_have_dropped_are_no_finding(site, max_age, expected):
    site.start(bridges=examples.bridge_to(free_port(), max_age=max_age))
    site.publish(GOOD, GOOD)
    site.expire()
    site.wait_for_counter("up", "lost", 2)
    assert losses(site) == expected


def test_rejected_messages_are_a_loss_when_they_expire_unless_a_seek_has_passed_them(site):
    site.start(sinks={"billing": site.http_sink(columns=REQUIRED)})
    site.publish(RENAMED)
    site.wait_for_counter("billing", "set_aside", 1)
    site.command("sink", "seek", "billing", "--to", "latest")
    site.restart()
    site.publish(RENAMED, RENAMED)
    site.wait_for_counter("billing", "set_aside", 3)
    site.expire()
    site.wait_for_counter("billing", "lost", 3)
    assert losses(site) == ["Sink billing has lost 2 messages"]


def test_other_topics_are_no_loss_when_retention_runs_twice_during_a_hanging_write(site):
    answers = threading.Event()

    def hang(asked):
        if asked.path == "/rows":
            answers.wait(PATIENCE_S)
        return 503, {}

    site.web.answer = hang
    site.start(sinks={"billing": site.http_sink(topics=["meter/1"])})
    site.publish(GOOD)
    wait_until(lambda: site.web.requests)
    for _ in range(2):
        site.publish(GOOD, GOOD, topic="meter/2")
        site.expire()
    answers.set()
    wait_until(lambda: losses(site))
    assert losses(site) == ["Sink billing has lost 1 message"]


def test_a_count_that_may_include_other_topics_is_given_as_an_upper_bound(site):
    examples.start_with_paused_sink(site)
    site.publish(GOOD, GOOD)
    with site.patched(site.core.storage, "before_retention", None):  # as when the NATS servers delete
        site.expire()
    wait_until(lambda: losses(site))
    assert losses(site) == ["Sink billing has lost up to 2 messages"]
    site.restart()
    site.publish(GOOD)
    site.expire()
    site.wait_for_counter("billing", "lost", 3)
    assert losses(site) == ["Sink billing has lost up to 3 messages"]


def test_a_parquet_sink_that_writes_one_of_its_logs_does_not_reject_everything(site):
    pytest.importorskip("pyarrow")
    parquet = {"directory": str(site.folder / "archive"), "period": "hour"}
    sinks = {"archive": {"topics": ["meter/+"], "columns": REQUIRED, "parquet": parquet}}
    site.start(topics=[{"topic": f"meter/{log}", "log": log} for log in "ab"], sinks=sinks)
    for hour, (fitting, other) in enumerate(["ab", "ba"], 1):  # either log may be written last
        site.command("sink", "pause", "archive")
        site.wait_for_counter("archive", "state", "paused")
        site.publish(GOOD, topic=f"meter/{fitting}")
        site.publish(*[RENAMED] * 5, topic=f"meter/{other}")
        site.pass_time(3700)
        site.command("sink", "resume", "archive")
        site.wait_for_counter("archive", "skipped", 5 * hour)
        site.wait_for_counter("archive", "acknowledged", hour)
        site.pass_time(600)
        wait_until(lambda: not site.found(ProblemKind.SINK_REJECTS_ALL))


def test_messages_without_optional_columns_are_no_loss_but_are_named_if_nothing_else_comes(site):
    site.web.answer = lambda _: (204, {})
    influxdb = {"url": f"http://{site.web.address}/write", "tags": ["id"]}
    columns = {"kwh": {"type": "float"}, "id": {"type": "text"}}
    site.start(sinks={"charts": {"topics": ["meter/+"], "columns": columns, "influxdb": influxdb}})
    site.publish(GOOD)
    site.wait_for_counter("charts", "acknowledged", 1)
    site.publish(RENAMED, RENAMED, {"id": "a"}, {"kwh": None}, {"kwh": "error"})
    site.wait_for_counter("charts", "unconverted", 5)
    site.expire()
    assert not site.found()
    site.publish(RENAMED)
    site.wait_for_counter("charts", "unconverted", 6)
    assert [one.kind for one in site.found()] == [ProblemKind.SINK_WITHOUT_VALUES]

    columns["kwh"]["field"] = next(iter(RENAMED))
    site.write(sinks=site.config["sinks"])
    site.command("reload")
    site.command("sink", "seek", "charts", "--to", "earliest")
    wait_until(lambda: sum(one.path.startswith("/write") for one in site.web.requests) == 2)
    assert not site.found()


OWN, FOREIGN = {"id": 7, "kwh": 1}, {"code": "4c729"}


@pytest.fixture
def radio(site):
    sinks = {"radio": {"topics": ["meter/+"], "unpack": {"to": "radio/{id}"}}}
    site.start(topics=[METERS, {"topic": "radio/#"}], sinks=sinks)
    return site


def test_foreign_messages_are_kept_and_cause_no_finding_even_when_they_expire(radio):
    radio.publish(OWN, *[FOREIGN] * 8)
    radio.wait_for_counter("radio", "set_aside", 8)
    radio.stop()
    radio.pass_time(900)
    radio.restart()
    radio.wait_for_counter("radio", "set_aside", 8)
    assert not radio.found(), "nothing could fit while the broker was down"
    radio.publish(OWN, FOREIGN)
    radio.wait_for_counter("radio", "set_aside", 9)
    radio.expire()
    radio.wait_for_counter("radio", "set_aside", 0)
    assert not radio.found()


def test_an_unpack_sink_warns_from_the_fifth_message_if_nothing_fits(radio):
    radio.publish(*[FOREIGN] * 4)
    radio.wait_for_counter("radio", "set_aside", 4)
    radio.command("sink", "retry", "radio")
    radio.wait_for_counter("radio", "set_aside", 4)
    radio.pass_time(400)
    wait_until(lambda: not radio.core.storage.outage)  # a write during the clock's jump seems to take that long
    assert not radio.found()
    radio.publish(FOREIGN)
    radio.wait_for_counter("radio", "set_aside", 5)
    assert [one.kind for one in radio.found()] == [ProblemKind.DEAD_LETTERS]
    radio.restart()
    radio.pass_time(200)
    assert [one.kind for one in radio.found()] == [ProblemKind.DEAD_LETTERS]
    radio.publish(FOREIGN)
    radio.wait_for_counter("radio", "set_aside", 6)
    assert [one.kind for one in radio.found()] == [ProblemKind.SINK_REJECTS_ALL]
    radio.expire()
    radio.pass_time(DAY_S)
    wait_until(lambda: not radio.found())


def test_a_history_on_schedule_is_not_described_as_lagging(site):
    site.start(topics=[examples.WITH_HISTORY])
    site.publish(GOOD, GOOD)
    (line,) = [line for line in site.command("status").splitlines() if line.startswith(("history", "attention"))]
    assert line.endswith(", 2 messages collected for the next block")
