"""Sinks that notify people, in a real broker."""

import json
import threading

import pytest

from highway.foundations.stored_keys import FORWARDING_REFUSALS
from highway.storage.checking.directory_view import look_at
from tests.harness import http
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.timing import PATIENCE_S
from tests.sinks.conftest import secret_file
from tests.sinks.mail_server import IGNORE_PGPY, MailServer

pytestmark = IGNORE_PGPY


@pytest.fixture
def mail():
    with MailServer() as server:
        yield server


@pytest.fixture
def notify(tmp_path):
    """Return a function that writes the file with URLs, and returns the settings of the sink."""
    return lambda *urls, pause="100ms": {"urls": secret_file(tmp_path / "urls", "\n".join(urls)), "pause": pause}


def texts_of(web):
    return [json.loads(request.body)["message"] for request in web.taken]


def wait_for_attempts(web):
    """Wait until the sink has tried a dead URL three more times."""
    before = len(web.requests)
    wait_until(lambda: len(web.requests) >= before + 3)


def wait_for_mark(sink):
    """Wait until the sink would know, even after a kill, that one URL has got all messages."""
    end = http.request(sink.process.data / "admin.sock", "/api/v1/logs/plant").json()["high_watermark"]

    def marks():
        return json.loads(look_at(sink.process.data).recovered.meta.get(FORWARDING_REFUSALS + b"up") or "{}")

    wait_until(lambda: {"plant": end} in marks().values(), every=0.05)


@pytest.mark.slow
def test_500_silent_sensors_are_one_or_two_mails(new_sink, mail, notify):
    broker = {"topics": [{"topic": "plant/#", "log": "plant", "silent_after": "1s"}]}
    sink = new_sink(broker, topics=["$highway/alarms/#"], notify=notify(mail.url, pause="4s"))
    sink.command("pause", "up")  # on a busy machine, publishing may take longer than a real burst
    with sink.process.client("gateway") as gateway:
        for number in range(500):
            gateway.publish(f"plant/{number}", b"1")
    sink.command("resume", "up")
    sink.wait_for(lambda status: status["acknowledged"] == 500)
    assert len(mail.mails) <= 2
    assert sum(int(one["Subject"].split()[0]) if "alarms" in one["Subject"] else 1 for one in mail.mails) == 500


def test_a_warm_freezer_is_one_mail(new_sink, mail, notify):
    fields = {"temp": {"unit": "°C", "alarm": {"above": -15}}}
    broker = {"topics": [{"topic": "plant/#", "log": "plant", "fields": fields}]}
    sink = new_sink(broker, topics=["$highway/alarms/#"], notify=notify(mail.url))
    sink.publish("plant/box", {"temp": -20}, {"temp": -8})
    wait_until(mail.texts)
    (text,) = mail.texts()
    assert text.startswith("plant/box: temp is -8 °C, above the limit of -15 °C (")


@pytest.mark.slow
def test_a_long_subject_ends_after_a_word(new_sink, mail, notify):
    sink = new_sink(notify=notify(mail.url))
    sink.publish("plant/a", b"overheated " * 30)
    wait_until(mail.texts)
    assert mail.mails[0]["Subject"].endswith(" overheated…")


@pytest.mark.slow
def test_a_new_sink_sends_old_messages_only_after_a_seek(new_sink, web, mail, notify):
    sink = new_sink(http={"url": web.url})
    sink.publish("plant/a", b"old")
    sink.wait_until_sent()  # a reload refuses to remove a sink with a backlog
    new = {"topics": ["plant/a"], "notify": notify(mail.url)}
    sink.process.write_config({"topics": [{"topic": "plant/#", "log": "plant"}], "sinks": {"new": new}})
    sink.command("reload", group=())
    sink.publish("plant/b", b"not wanted")
    sink.publish("plant/a", b"new")
    wait_until(lambda: '"acknowledged": 1' in sink.command("show", "new", "--json"))
    sink.command("seek", "new", "--to", "earliest")
    wait_until(lambda: len(mail.mails) == 2)
    assert mail.texts() == ["plant/a: new", "2 messages\n\nplant/a: old\nplant/a: new"]


@pytest.mark.slow
def test_a_dead_url_misses_nothing_and_the_others_get_nothing_twice(new_sink, web, mail, notify):
    web.answer = lambda request: (500 if "wrong" in request.path else 200, {})
    sink = new_sink(notify=notify("# the pager", f"json://{web.address}/wrong-secret", "", mail.url))
    for count, payload in enumerate((b"1", b"2"), 1):
        sink.publish("plant/a", payload)
        wait_until(lambda count=count: len(mail.mails) == count)
        wait_for_attempts(web)
    status = sink.wait_for(lambda status: status["error"])
    assert (status["lag_records"], status["acknowledged"]) == (2, 0)
    assert status["error"].startswith("line 2 (json): ")
    assert "wrong-secret" not in json.dumps(status) + "".join(sink.process.stderr)
    wait_for_mark(sink)
    sink.process.restart()
    sink.publish("plant/a", b"3")
    wait_until(lambda: len(mail.mails) == 3)
    wait_for_attempts(web)
    wait_for_mark(sink)

    notify(f"json://{web.address}/right", mail.url)
    status = sink.wait_until_sent()
    assert (status["error"], status["acknowledged"]) == (None, 3)
    assert texts_of(web) == ["3 messages\n\nplant/a: 1\nplant/a: 2\nplant/a: 3"]
    assert mail.texts() == ["plant/a: 1", "plant/a: 2", "plant/a: 3"]


@pytest.mark.slow
def test_a_message_that_comes_during_an_attempt_is_sent_next_also_after_a_kill(new_sink, web, mail, notify):
    gates = [threading.Event(), threading.Event()]

    def answer(_):
        number = len(web.requests) - 1
        if number < len(gates):
            gates[number].wait(PATIENCE_S)
        return 500 if number == 1 else 200, {}

    web.answer = answer
    sink = new_sink(notify=notify(f"json://{web.address}/", mail.url))
    sink.publish("plant/a", b"1")
    wait_until(lambda: web.requests)
    sink.publish("plant/a", b"2")
    wait_until(lambda: len(mail.mails) == 2)  # a URL that hangs holds up no other
    gates[0].set()
    wait_until(lambda: len(web.requests) == 2)
    sink.publish("other", b"")  # the journal has the position of the sink before this is acknowledged
    sink.process.restart()
    gates[1].set()
    sink.wait_until_sent()
    assert texts_of(web) == ["plant/a: 1", "plant/a: 2"]


@pytest.mark.slow
def test_a_trial_names_each_target_and_its_result(tmp_path, web, mail, notify):
    sinks = {
        "phone": {"topics": ["#"], "notify": notify(mail.url, "nothing://secret")},
        "app": {"topics": ["#"], "http": {"url": web.url}},
        "files": {"topics": ["#"], "parquet": {"directory": "files"}},
    }
    (tmp_path / "c.yaml").write_text(json.dumps({"sinks": sinks}))

    def trial(name):
        code, out, _ = highway("sink", "test", name, "-c", tmp_path / "c.yaml", "--json")
        return code, [json.loads(line) for line in out.splitlines()]

    code, (first, second) = trial("phone")
    assert (code, first) == (1, {"target": "line 1 (mailto)", "error": None})
    assert "can't use this URL" in second["error"]
    assert mail.texts() == ["This is a trial of the sink phone."]
    assert trial("app") == (0, [{"target": web.url, "error": None}])
    assert [request.body for request in web.requests] == [b"[]"]
    assert (trial("files")[0], trial("other")[0]) == (2, 3)


@pytest.mark.slow
def test_recipients_that_missed_a_notification_learn_of_it_once_they_are_reached(new_sink, web, mail, notify):
    def received(topic):
        return [body["message"] for body in (json.loads(one.body) for one in web.taken) if body["topic"] == topic]

    web.answer = lambda request: (500 if json.loads(request.body)["topic"] == "ben" else 200, {})
    sink = new_sink(notify=notify(f"ntfy://{web.address}/anna/ben?mode=private", mail.url))
    sink.publish("plant/a", b"1")
    assert "not all recipients were reached" in sink.wait_for(lambda status: status["error"])["error"]

    web.answer = lambda _: (200, {})
    sink.publish("plant/a", b"2")
    wait_until(lambda: len(received("ben")) == 2 and len(received("anna")) == len(mail.mails) == 3)
    second, notice = received("ben")
    assert second == "plant/a: 2"
    assert "line 1 (ntfy): some recipients have missed notifications" in notice
    assert received("anna") == mail.texts() == ["plant/a: 1", second, notice]

    sink.publish("plant/a", b"3")
    wait_until(lambda: "plant/a: 3" in received("ben"))
    assert received("ben") == [second, notice, "plant/a: 3"]
