"""Which health alarms a gateway sends, across outages and restarts. The test moves the clock."""

import random
from types import SimpleNamespace

import pytest

from highway.alarms.alarm import parse_alarm
from highway.bridge.health_alarms import LIST_WAIT_S, HealthAlarms
from highway.server.health.finding import HealthFinding
from highway.server.health.gateway_reports import GatewayReports, field_of
from highway.server.health.kinds import ProblemKind
from highway.server.health.problems import CALM_S, HealthProblems
from highway.server.health.watch import LOOK_S
from highway.sinks.notify.sentences import sentence_of
from tests.harness.depth import seeds

FULL = HealthFinding(ProblemKind.READ_ONLY, "full")
LOST = HealthFinding(ProblemKind.FORWARDER_LOSS, "lost", "Bridge up")
FAILS = HealthFinding(ProblemKind.FORWARDER_FAILS, "fails", "Sink db")


class Gateway:
    """Also stands for its bridge, and keeps the centre's open alarms."""

    def __init__(self):
        self.now = 0.0
        self.sent = []
        self.at_centre = {}
        self.restart()

    def restart(self, *, gets_list=True):
        time = SimpleNamespace(now_ms=lambda: int(self.now * 1000), original_ms=lambda ms: ms)
        core = SimpleNamespace(clock=SimpleNamespace(monotonic=lambda: self.now), time=time)
        self.health = HealthAlarms(core, self._receive)
        self.problems = HealthProblems()
        self.reports = GatewayReports(self.now)
        self.connect(gets_list=gets_list)

    def connect(self, *, gets_list=True):
        self.state = "connected"
        self.health.begin_connection(expects_list=True)
        if gets_list:
            self.health.take_list(self.at_centre.values())

    def disconnect(self):
        self.state = "waiting"

    def _receive(self, message):
        alarm = parse_alarm(b"site7/" + message.topic_name, message.payload)
        before = self.at_centre.pop(alarm.field, None)
        assert self.state == "connected"
        if alarm.is_open:
            assert before is None
            self.at_centre[alarm.field] = alarm
        else:
            assert alarm.urgent == before.urgent
        self.sent.append(alarm.value)

    def during(self, seconds, *found):
        self.sent = []
        for _ in range(round(seconds / LOOK_S)):
            self.problems.update(found, {}, self.now, "here")
            self.reports.update(self.problems.open, [self], self.now)
            self.now += LOOK_S
        return self.sent


@pytest.fixture
def gateway():
    return Gateway()


@pytest.mark.parametrize("kind", [kind for kind in ProblemKind if kind.is_notified])
def test_each_problem_has_its_usual_delay_and_urgency(gateway, kind):
    finding = HealthFinding(kind, "a secret", "name", text_to_tell="wrong")
    assert gateway.during(kind.row.notify_after_s, finding) == []
    assert gateway.during(2 * LOOK_S, finding) == ["wrong"]
    (alarm,) = gateway.at_centre.values()
    assert (alarm.urgent, alarm.limit, alarm.since_ms) == (kind.row.is_urgent, kind.row.level, 0)
    assert gateway.during(CALM_S[0] + LOOK_S) == ["ok"]


@pytest.mark.parametrize("subject", ["HISTORY", ("FORWARDER", "SINK"), ("DAMAGED_LOG", "STOPPED_LOG", "ALARM_CHECK")])
def test_different_problems_of_one_subject_have_different_fields(subject):
    kinds = [kind for kind in ProblemKind if kind.is_notified and kind.name.startswith(subject)]
    # The subject of a hold includes the edit.
    findings = [HealthFinding(kind, "", "name") for kind in kinds if kind is not ProblemKind.HISTORY_ON_HOLD]
    assert len({field_of(one) for one in findings}) == len({one.all_clear for one in findings})


def test_an_outage_is_not_reported_and_only_its_urgent_problems_are_sent_afterwards(gateway):
    outage = FAILS._replace(subject="Bridge up")
    gateway.disconnect()
    gateway.during(600, outage, FULL, FAILS)
    gateway.during(600, outage)
    gateway.connect()
    assert gateway.during(60) == ["full", "ok"]


def test_short_runs_repeat_nothing_and_clear_what_they_have_had_time_to_find(gateway):
    assert gateway.during(600, FULL, LOST, FAILS) == ["full", "lost", "fails"]
    gateway.restart()
    assert gateway.during(20, LOST) == ["ok"]
    gateway.restart()
    assert gateway.during(65, LOST) + gateway.during(600, LOST, FAILS) == []
    gateway.restart()
    assert gateway.during(120, LOST) == ["ok"]
    assert list(gateway.at_centre) == ["lost: Bridge up"]


def test_a_problem_is_sent_without_a_list_and_a_late_list_does_not_repeat_it(gateway):
    gateway.restart(gets_list=False)
    assert gateway.during(LIST_WAIT_S, LOST) == []
    assert gateway.during(LOOK_S, LOST) == ["lost"]
    gateway.health.take_list([])
    assert gateway.during(60, LOST) == []


def test_a_flapping_problem_sends_few_messages(gateway):
    sent = [value for _ in range(20) for value in gateway.during(30, FULL) + gateway.during(30)]
    assert sent == ["full", "ok", "full"]


def test_an_alert_for_the_recipients_of_one_sensor_is_not_sent(gateway):
    assert gateway.during(60, HealthFinding(ProblemKind.GATEWAY_ABSENT, "away", alarm_topics=(b"a",))) == []


def test_long_and_undecodable_texts_fit_the_centre(gateway):
    finding = LOST._replace(text="ä" * 999, subject="\udcff\n" * 999)
    gateway.during(LOOK_S, finding)
    assert 'ä…" (since ' in sentence_of(*gateway.at_centre.values())
    gateway.restart()
    assert gateway.during(60, finding) == []


@pytest.mark.parametrize("seed", seeds(8))
def test_the_centre_ends_with_exactly_the_open_problems(gateway, seed):
    rng = random.Random(seed)
    for _ in range(60):
        rng.choice([gateway.restart, gateway.connect, gateway.disconnect])()
        found = rng.sample([FULL, LOST, FAILS], rng.randint(0, 3))
        gateway.during(rng.choice([5, 20, 300]), *found)
        if rng.random() < 0.1:
            gateway.connect()
            gateway.during(CALM_S[-1] + LOOK_S, *found)
            assert gateway.at_centre.keys() == set(map(field_of, found))
