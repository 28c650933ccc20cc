"""A fifth set of stored data, since 0.5.0: history blocks, alarm state, acknowledgements, mutes and Sparkplug births.

As in `details.py`, `write` runs the broker of a release, and the `check_` functions have what every later version must
make of its data. `write` also saves the release's own answers, to which a later version may only add members.
"""

import json
import re
from contextlib import contextmanager

from tests.harness.broker_process import PROGRAM, BrokerProcess, wait_until
from tests.harness.publisher import publish_all
from tests.harness.sparkplug import INT16, metric, payload
from tests.releases.details import BaseSite
from tests.releases.operations import JUNE_MS, MINUTE_MS, RUNS, web_server
from tests.releases.stored import KEPT, storage_of
from tests.sinks.conftest import secret_file
from tests.sinks.unpack.conftest import stored, unpacked

STORED = ("answers.json",)  # what `write` leaves beside `data`

# A mute lasts a year at most. The release runs without that limit, so that no result depends on today's date.
WITH_LONG_MUTES = (
    "import runpy, highway.alarms.mutes as mutes; mutes.MAX_MUTE_MS *= 1000; "
    "runpy.run_module('highway', run_name='__main__')"
)
CENTURY = "36500d"

TEMP = {"unit": "°C", "alarm": {"above": -15, "for": "10m", "margin": 1, "missing_after": "30m"}}
DOOR = {"type": "boolean", "alarm": {"equals": True, "for": "5s"}}
HISTORY = {"history": CENTURY, "time_field": "at", "fields": {"kwh": {"unit": "kWh"}}}
SMALL_SEGMENTS = {"segment_bytes": "64KiB", "flush_bytes": "4KiB", "compression": "none"}

METER_READINGS = 2100  # of each of two meters in each run, which makes a span due
QUESTIONS = [
    *(
        f"history?topic=meter/%2B&from=2025-05-01&until=2025-07-01&{options}"
        for options in (
            "field=kwh&points=all",
            "field=phase.volts&points=all",
            "field=kwh&step=1d&aggregate=increase",
            "field=phase.volts&step=6h&aggregate=max",
            "step=1d&aggregate=count",
        )
    ),
    "values?topic=meter/stopped-1",
]

OPEN = {
    "cold/{}/firing": "above",
    "cold/{}/acknowledged": "above",
    "cold/{}/muted": "above",
    "cold/{}/missing": "missing",
    "door/{}/firing": "equals",
    "beacon/{}/silent": "silent",
    "site7/cold/{}/forwarded": "above",
}
HELD = "door/killed/pending"  # fires by the clock, without another reading


class Site(BaseSite):
    """A broker with the configuration of this data, and the web server that it notifies."""

    def __init__(self, directory, nats, web, program):
        self.web = web
        urls = secret_file(directory / "urls", f"json://{web.address}/mail\n")
        alarms = ["$highway/alarms/#", "site7/$highway/alarms/#"]
        self.broker = BrokerProcess(
            directory,
            topics=[
                {"topic": "meter/+", "log": "meter", **HISTORY, **KEPT, **({} if nats else SMALL_SEGMENTS)},
                {"topic": "cold/#", "log": "cold", "fields": {"temp": TEMP}, "time_field": "at", **KEPT},
                {"topic": "door/#", "log": "door", "fields": {"open": DOOR}, "only_changes": True, **KEPT},
                {"topic": "beacon/#", "log": "beacon", "silent_after": "1s", **KEPT},
                {"topic": "spBv1.0/#", "log": "sparkplug", **KEPT},
                {"topic": "plant/#", "log": "plant", **KEPT},
                {"topic": "site7/#", "log": "site7", **KEPT},
                {"topic": "$highway/alarms/#", "log": "alarms", **KEPT},
            ],
            storage=storage_of(nats),
            limits={"session_expiry": "unlimited"},
            sinks={
                "people": {"topics": alarms, "notify": {"urls": urls, "pause": "100ms"}},
                "plant": {"topics": ["spBv1.0/#"], "unpack": {"format": "sparkplug", "to": "plant/{node}/{device}"}},
            },
        )
        self.broker.program = program

    def read(self, topic, *minutes, **values):
        self.publish(topic, *(json.dumps({"at": JUNE_MS + one * MINUTE_MS, **values}).encode() for one in minutes))

    def alarms(self):
        """Return the open alarms by topic."""
        wait_until(lambda: self.api("alarms")["complete"], every=0.1)
        return {alarm["topic"]: alarm for alarm in self.api("alarms")["alarms"]}

    def wait_for_notifications(self, topics):
        """Check that the notifications since the last call announce exactly these sensors."""

        def announced():
            text = "\n".join(json.loads(request.body)["message"] for request in self.web.taken)
            return set(re.findall(r"^(?:site7/)?(?:cold|door|beacon)/[\w/]+", text, re.MULTILINE))

        wait_until(lambda: announced() >= topics, every=0.1, what=f"notifications of {topics}")
        wait_until(lambda: not self.api("bridges/people")["lag_records"], every=0.1)
        assert announced() == topics
        self.web.taken.clear()


@contextmanager
def site_in(directory, nats, program=PROGRAM):
    with web_server(10_203 if nats is None else 10_204) as web:  # below the ports of `free_port`
        yield Site(directory, nats, web, program)


def cut_to(recorded, answer):
    """Return an answer without the members that were added since the recorded one."""
    if isinstance(recorded, dict) and isinstance(answer, dict):
        return {key: cut_to(recorded[key], answer[key]) for key in recorded.keys() & answer.keys()}
    if isinstance(recorded, list) and isinstance(answer, list) and len(recorded) == len(answer):
        return list(map(cut_to, recorded, answer))
    return answer


def meter_reading(number):
    reading = {"at": JUNE_MS + number * MINUTE_MS, "kwh": number / 4, "on": number % 3 == 0, "tariff": "ab"[number % 2]}
    return json.dumps(reading | ({"phase": {"volts": 220 + number % 17}} if number % 5 else {})).encode()


def leave_history(site, run):
    for meter in 1, 2:
        publish_all(site.broker.port, f"meter/{run}-{meter}", list(map(meter_reading, range(METER_READINGS))))
    wait_until(lambda: site.api("status")["history"][0]["lag_records"] < 1000, every=0.2)


def leave_only_blocks(site):
    """Delete the messages of the first meter at least, and add a late reading that is in no block."""
    site.trim("meter", before=2 * METER_READINGS)
    assert site.start_of("meter") >= METER_READINGS
    site.publish("meter/stopped-2", meter_reading(-1))


def check_history(site, recorded):
    assert len(recorded[QUESTIONS[0]]) == 4 * METER_READINGS + 1
    for question in QUESTIONS:
        assert cut_to(recorded[question], site.api(question)) == recorded[question], question
    assert site.api("status")["history"][0]["lost"] == 0


def leave_births(site, run):
    unpacked(site.broker, "plant")
    site.publish(f"spBv1.0/g/NBIRTH/{run}", payload(metric("pressure", INT16, 1, alias=1), time=JUNE_MS))
    site.publish(f"spBv1.0/g/DBIRTH/{run}/pump", payload(metric("speed", INT16, 2, alias=2), time=JUNE_MS))
    unpacked(site.broker, "plant")


def check_births(site, run):
    """Data has only aliases, so the names and the signs come from the births."""
    time_ms = JUNE_MS + MINUTE_MS
    site.publish(f"spBv1.0/g/NDATA/{run}", payload(metric(None, INT16, -3, alias=1), time=time_ms))
    site.publish(f"spBv1.0/g/DDATA/{run}/pump", payload(metric(None, INT16, -4, alias=2), time=time_ms))
    unpacked(site.broker, "plant")
    readings = stored(site.broker, ["plant"], "plant/")
    assert [one["pressure"] for one in readings[f"plant/{run}"] if "pressure" in one] == [1, -3]
    assert [one["speed"] for one in readings[f"plant/{run}/pump"] if "speed" in one] == [2, -4]


def leave_alarms(site, run):
    wait_until(lambda: site.api("bridges/people")["state"] == "connected")
    site.api(f"alarms/mutes?topic=cold/{run}/muted&for={CENTURY}", "POST")
    site.read(f"cold/{run}/pending", 0, 5, temp=-10)
    for kind in "muted", "firing", "acknowledged":
        site.read(f"cold/{run}/{kind}", 0, 10, temp=-8)
    site.read(f"cold/{run}/missing", 0, 1, 2, temp=-20)
    site.read(f"cold/{run}/missing", 10, 20, 30, 40, 50, temp=None)
    site.publish(f"door/{run}/firing", b'{"open": true}')
    site.publish(f"beacon/{run}/silent", b"1")
    forwarded = {"field": "temp", "state": "above", "value": -8, "limit": -15, "time_ms": JUNE_MS, "since_ms": JUNE_MS}
    site.publish(f"site7/$highway/alarms/cold/{run}/forwarded", json.dumps(forwarded).encode())
    site.wait_for_notifications({topic.format(run) for topic in OPEN} - {f"cold/{run}/muted"})
    for topic in f"cold/{run}/acknowledged", f"beacon/{run}/silent", f"site7/cold/{run}/forwarded":
        assert site.api(f"alarms/ack?topic={topic}", "POST") == {"acknowledged": 1}


def check_open_alarms(site, recorded):
    site.wait_for_notifications({HELD})
    alarms = site.alarms()
    expected = {topic.format(run): state for run in RUNS for topic, state in OPEN.items()} | {HELD: "equals"}
    assert {topic: alarm["state"] for topic, alarm in alarms.items()} == expected
    assert cut_to(recorded["alarms"], alarms) == recorded["alarms"]
    assert cut_to(recorded["mutes"], site.api("alarms/mutes")) == recorded["mutes"]


def check_alarms_go_on(site, *, closes_doors):
    """The alarm of a closed door takes five real seconds to clear."""
    expected = [(HELD, "equals")]
    for run in RUNS:
        site.read(f"cold/{run}/acknowledged", 11, temp=-7)
        site.read(f"cold/{run}/pending", 9, 10, temp=-10)
        site.read(f"cold/{run}/firing", 11, 21, temp=-20)
        site.read(f"cold/{run}/missing", 51, temp=-20)
        expected.append((f"cold/{run}/pending", "above"))
        expected += [(f"cold/{run}/firing", "ok"), (f"cold/{run}/missing", "ok")]
        if closes_doors:
            site.publish(f"door/{run}/firing", b'{"open": false}')
            expected.append((f"door/{run}/firing", "ok"))
    with site.session("guard") as client:
        changes = [json.loads(message.payload) for message in client.messages(len(expected))]
    assert sorted((change["topic"], change["state"]) for change in changes) == sorted(expected)
    fired = {(change["since_ms"], change["time_ms"]) for change in changes if change["state"] == "above"}
    assert fired == {(JUNE_MS, JUNE_MS + 10 * MINUTE_MS)}
    # An all-clear also names the doors whose alarms are still open.
    site.wait_for_notifications({topic for topic, _ in expected} | {f"door/{run}/firing" for run in RUNS})


def check_mutes_end(site):
    for run in RUNS:
        site.api(f"alarms/mutes?topic=cold/{run}/muted", "DELETE")
    site.wait_for_notifications({f"cold/{run}/muted" for run in RUNS})


def write(directory, program, nats=None):
    python = program[: program.index("-m")]
    with site_in(directory, nats, [*python, "-c", WITH_LONG_MUTES]) as site:
        with site.broker:
            for leave in leave_alarms, leave_births, leave_history:
                leave(site, "stopped")
        with site.broker:
            leave_only_blocks(site)
            for leave in leave_alarms, leave_births, leave_history:
                leave(site, "killed")
            answers = {question: site.api(question) for question in QUESTIONS}
            site.publish(HELD, b'{"open": true}')
            answers |= {"alarms": site.alarms(), "mutes": site.api("alarms/mutes")}
            site.subscribe("guard", ("$highway/alarms/#", 1))
            assert HELD not in site.alarms()
            site.broker.kill()
    (directory / "answers.json").write_text(json.dumps(answers))


def check_hold(directory, nats):
    recorded = json.loads((directory / "answers.json").read_text())
    with site_in(directory, nats) as site:
        settings = json.loads(site.broker.config.read_text())
        settings["topics"][0]["history"] = "1s"
        site.broker.write_config(settings)
        with site.broker:
            text = f"The history of log meter has a lower limit on hold (history: {CENTURY} -> 1s)".encode()
            wait_until(lambda: any(text in request.body for request in site.web.taken), every=0.1)
            check_history(site, recorded)


def check(directory, nats, *, is_thorough):
    recorded = json.loads((directory / "answers.json").read_text())
    with site_in(directory, nats) as site:
        with site.broker:
            check_history(site, recorded)
            check_births(site, "stopped")
            check_open_alarms(site, recorded)
            check_alarms_go_on(site, closes_doors=is_thorough)
            before = site.alarms()
            assert sum(alarm["acknowledged_ms"] is not None for alarm in before.values()) == 3 * len(RUNS)
            if not is_thorough:  # these checks of the release's data would otherwise follow the second start
                check_births(site, "killed")
                check_mutes_end(site)
                return
        # What this version has added to the earlier files opens too.
        with site.broker:
            assert site.alarms() == before
            check_history(site, recorded)
            check_births(site, "killed")
            check_mutes_end(site)
