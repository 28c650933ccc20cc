"""A renamed sink continues where its old name has stopped."""

import asyncio
import json
import re

import pyarrow.parquet as pq
import pytest

from highway.cli.console.exits import Exit
from highway.config.forwarders.sinks import SinkSection
from highway.server.bridges import Bridges
from highway.server.http import models
from tests.harness import packets
from tests.harness.databases import Influxdb
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.harness.sparkplug import INT16, metric, payload
from tests.harness.timing import PATIENCE_S
from tests.server.consent.renaming import (
    COLUMNS,
    WAYS,
    advised,
    command,
    database,  # noqa: F401  a fixture
    follow,
    in_log,
    in_table,
    in_web,
    leave_backlog,
    new_site,  # noqa: F401  a fixture
    objection,
    pause,
    postgresql,  # noqa: F401  a fixture
    publish,
    refusal,
    restart,
    resume,
    sent,
    sink,
    status_when,
    to_table,
    to_web,
)
from tests.sinks.conftest import secret_file, web  # noqa: F401  a fixture
from tests.sinks.kafka.conftest import empty_kafka, kafka  # noqa: F401  fixtures
from tests.sinks.mail_server import IGNORE_PGPY
from tests.sinks.unpack.conftest import ENTRIES, sinks, stored

# ruff: noqa: F811  the fixtures
pytestmark = [pytest.mark.slow, IGNORE_PGPY]
RENAME = ["reload", "--rename", "old", "new"]


@pytest.fixture
def target(request, tmp_path):
    """Return the section of a sink, and a function that returns the numbers in its target."""
    kind, fixture = request.param, request.getfixturevalue
    if kind == "postgresql":
        server = fixture("database")
        yield to_table(server), lambda _: in_table(server)
    elif kind == "influxdb":
        with Influxdb() as server:
            section = sink(influxdb={"url": server.url}, columns=COLUMNS)
            yield section, lambda _: [row[1] for row in server.query("SELECT n FROM /.*/")]
    elif kind == "kafka":
        server = fixture("kafka")
        yield sink(kafka=server.section()), lambda _: [json.loads(one.value())["n"] for one in server.records()]
    elif kind == "unpack":
        yield sink(unpack={"to": "out/a"}), lambda site: in_log(site, "out/#")
    elif kind == "notify":
        server = fixture("web")
        notify = {"urls": secret_file(tmp_path / "urls", f"json://{server.address}/"), "pause": "100ms"}
        yield sink(notify=notify, start="latest"), lambda _: _in_notifications(server)
    else:
        server = fixture("web")
        yield to_web(server), lambda _: in_web(server)


def _in_notifications(web):
    texts = (json.loads(request.body)["message"] for request in web.taken)
    return [int(part[0]) for text in texts for part in text.split('{"n": ')[1:]]


KINDS = ["http", "postgresql", "influxdb", "kafka", "unpack", "notify"]


@pytest.mark.sampled
@pytest.mark.parametrize("target", KINDS, indirect=True)
def test_a_reload_hands_over_the_backlog_and_the_pause(new_site, target):
    section, numbers = target
    site = new_site(sinks={"old": section})
    leave_backlog(site)
    text = refusal(site, sinks={"new": section})
    assert "up to 2 unsent messages" in text
    assert advised(text) == RENAME
    follow(site, text)
    status_when(site, "new", lambda one: one["state"] == "paused")
    publish(site, 4)
    resume(site, "new")
    assert numbers(site) == [0, 1, 2, 3, 4]


@pytest.mark.sampled
@pytest.mark.parametrize("target", KINDS, indirect=True)
def test_after_a_start_the_advised_command_brings_the_backlog(new_site, target):
    section, numbers = target
    site = new_site(sinks={"old": section | {"start": "latest"}})
    leave_backlog(site)
    text = objection(site, "start", sinks={"new": section | {"start": "latest"}})
    assert advised(text) == RENAME
    follow(site, text)
    publish(site, 4)
    sent(site, "new")
    assert numbers(site) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize("target", ["http", "kafka"], indirect=True)
def test_after_a_start_a_sink_that_begins_at_the_oldest_message_repeats_nothing(new_site, target):
    section, numbers = target
    site = new_site(sinks={"old": section})
    leave_backlog(site)
    follow(site, objection(site, "start", sinks={"new": section}))
    publish(site, 4)
    resume(site, "new")
    assert numbers(site) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("answer", "expected"), [(RENAME, [0, 1, 2, 3]), (["reload", "--allow-trim"], [0, 0, 1, 1, 2, 3])]
)
def test_after_a_start_a_database_sink_waits_for_the_answer(new_site, database, answer, expected):
    site = new_site(sinks={"old": to_table(database)})
    leave_backlog(site)
    assert "new doesn't start meanwhile" in objection(site, "start", sinks={"new": to_table(database)})
    site.restart()
    site.reload()
    assert [one["state"] for one in ask(site, "bridges")] == ["on hold"]
    command(site, *answer)
    resume(site, "new")
    assert in_table(database) == expected


def test_a_sink_that_waits_for_the_answer_is_listed_with_the_reason(new_site, web):
    site = new_site(sinks={"old": to_web(web)})
    leave_backlog(site)
    text = objection(site, "start", sinks={"new": to_web(web)})
    (held,) = ask(site, "bridges")
    assert held.keys() == models.Bridge.__required_keys__
    assert (held["kind"], held["lag_records"], held["lag_is_upper_bound"]) == ("sink", 4, True)
    assert held["lag_seconds"] > 0
    assert re.search(r"new +on hold +- +<=4 .* the removed sink old .*`highway status`", command(site, "sink", "list"))
    assert re.search(r"state +on hold", command(site, "sink", "show", "new"))
    resumed = site.run("sink", "resume", "new")
    assert resumed.code == Exit.REFUSED
    assert held["error"] in resumed.err
    follow(site, text)
    resume(site, "new")
    assert [one["state"] for one in ask(site, "bridges")] == ["connected"]
    assert in_web(web) == [0, 1, 2, 3]


def test_a_sink_on_hold_leaves_the_list_when_the_edit_is_taken_back(new_site, web):
    site = new_site(sinks={"old": to_web(web)})
    leave_backlog(site)
    objection(site, "start", sinks={"new": to_web(web)})
    site.reload(sinks={"old": to_web(web)})
    assert [one["bridge"] for one in ask(site, "bridges")] == ["old"]


def test_a_reload_renames_a_sink_whose_host_changes_too(new_site, web):
    site = new_site(sinks={"old": to_web(web)})
    leave_backlog(site)
    respelled = web.url.replace("127.0.0.1", "localhost")
    assert respelled != web.url
    follow(site, refusal(site, sinks={"new": to_web(web) | {"http": {"url": respelled}}}))
    resume(site, "new")
    assert in_web(web) == [0, 1, 2, 3]


def test_after_a_start_a_parquet_sink_waits_for_the_rename(new_site, tmp_path):
    section = sink(parquet={"directory": str(tmp_path)}, columns=COLUMNS)
    site = new_site(sinks={"old": section})
    publish(site, 0)
    client_id = ask(site, "bridges/old")["client"]
    follow(site, objection(site, "start", sinks={"new": section}))
    assert ask(site, "bridges/new")["client"] == client_id  # by which it knows the files of the old name


@pytest.mark.parametrize("way", WAYS)
def test_dead_letters_and_refused_messages_belong_to_the_new_name(new_site, database, way):
    section = to_table(database, start="latest")
    site = new_site(sinks={"old": section})
    publish(site, 0)
    sent(site, "old")
    database.query("ALTER TABLE readings ADD CONSTRAINT small CHECK (n < 100)")
    publish(site, 100, None, 1)
    assert sent(site, "old")["set_aside"] == 2
    follow(site, objection(site, way, sinks={"new": section}))
    assert sent(site, "new")["set_aside"] == 2
    database.query("ALTER TABLE readings DROP CONSTRAINT small")
    command(site, "sink", "retry", "new")
    assert sent(site, "new")["set_aside"] == 1
    site.restart()
    sent(site, "new")
    assert in_table(database) == [0, 1, 100]


def test_renaming_back_and_adding_the_old_name_again_write_nothing_twice(new_site, database):
    section = to_table(database)
    site = new_site(sinks={"old": section})
    leave_backlog(site)
    for number, (old, new) in enumerate([("old", "new"), ("new", "old"), ("old", "new")], 4):
        text = refusal(site, sinks={new: section})
        assert advised(text) == ["reload", "--rename", old, new]
        follow(site, text)
        resume(site, new)
        pause(site, new)
        publish(site, number)
    site.reload(sinks={"new": section, "old": to_table(database, "others")})
    for name in ("old", "new"):
        resume(site, name)
    site.restart()
    publish(site, 7)
    for name in ("old", "new"):
        sent(site, name)
    assert in_table(database) == [*range(8)]
    assert in_table(database, "others") == [5, 6, 7]  # from where the old name has stopped


@pytest.mark.sampled
@pytest.mark.parametrize("start", ["earliest", "latest"])
@pytest.mark.parametrize("lagging", ["a", "b"])
def test_two_names_become_one_and_both_backlogs_arrive(new_site, web, start, lagging):
    site = new_site(sinks={name: to_web(web, topics=[f"plant/{name}"], start=start) for name in "ab"})
    other = "a" if lagging == "b" else "b"
    pause(site, lagging)
    publish(site, 0, topic=f"plant/{lagging}")
    publish(site, 1, topic=f"plant/{other}")
    sent(site, other)
    pause(site, other)
    publish(site, 2, topic=f"plant/{other}")
    text = refusal(site, sinks={"both": to_web(web, start=start)})
    assert advised(text) == ["reload", "--rename", "a", "both", "--rename", "b", "both"]
    follow(site, text)
    resume(site, "both")
    assert set(in_web(web)) == {0, 1, 2}


@pytest.mark.parametrize("is_later", [False, True])
def test_a_sink_gets_the_backlog_of_topics_that_it_has_passed_without_a_filter(new_site, web, is_later):
    old, narrow = to_web(web, topics=["plant/a"]), to_web(web, topics=["plant/b"])
    site = new_site(sinks={"old": old} if is_later else {"old": old, "new": narrow})
    leave_backlog(site)
    restart(site, sinks={"new": narrow})
    sent(site, "new")
    site.reload(sinks={"new": to_web(web)})
    command(site, *RENAME)
    sent(site, "new")
    assert in_web(web) == [0, 1, 2, 3]


@pytest.mark.parametrize("way", WAYS)
def test_a_narrower_sink_needs_consent_and_gets_its_part(new_site, web, way):
    site = new_site(sinks={"old": to_web(web, start="latest")})
    leave_backlog(site)
    publish(site, 4, topic="plant/b")
    text = objection(site, way, sinks={"new": to_web(web, topics=["plant/a"], start="latest")})
    assert advised(text) == [*RENAME, "--allow-trim"]
    assert "new lacks some of its topics" in refusal(site, *RENAME[1:])
    follow(site, text)
    resume(site, "new")
    assert in_web(web) == [0, 1, 2, 3]


@pytest.mark.parametrize("way", WAYS)
def test_the_advice_gives_no_backlog_to_the_successor_of_another_sink(new_site, web, way):
    site = new_site(sinks={"a": to_web(web), "b": to_web(web)})
    for name in "ab":
        pause(site, name)
    publish(site, 0)
    text = objection(site, way, sinks={"new-a": to_web(web), "new-b": to_web(web, topics=["plant/a"])})
    assert "NEW_NAME" in advised(text)
    assert "--rename b new-a" not in text
    if way == "start":
        text = command(site, "reload", "--rename", "a", "new-a") + command(site, "reload")
    else:
        text = refusal(site, "--rename", "a", "new-a")
    assert "--rename b NEW_NAME" in text
    assert "--rename b new-a" not in text


def test_a_wrong_rename_changes_nothing(new_site, web):
    section = to_web(web)
    site = new_site(sinks={"old": section})
    leave_backlog(site)
    assert "the file still has it" in refusal(site, "--rename", "old", "new", sinks={"old": section, "new": section})
    site.edit(sinks={"new": section, "other": section})
    assert advised(refusal(site)) == ["reload", "--rename", "old", "NEW_NAME"]
    for flags, why in {
        "--rename odl new": "no bridge or sink has run under that name",
        "--rename old NEW_NAME": "it has these: new, other",
        "--rename new old": "the file still has it",
        "--rename old $share/new/plant/#": "the file has no $share/new/plant/#",
        "--rename old new --rename old other": "the same old name twice",
    }.items():
        assert why in refusal(site, *flags.split(), "--allow-trim")
    resume(site, "old")
    assert in_web(web) == [0, 1, 2, 3]


@pytest.mark.parametrize("way", WAYS)
def test_sparkplug_data_is_decoded_with_a_birth_that_the_old_name_has_read(new_site, way):
    def send(kind, name, value):
        publish_all(site.port, f"in/spBv1.0/g/{kind}/n", [payload(metric(name, INT16, value, alias=1))])

    section = sinks(["in/spBv1.0/#"], format="sparkplug", to="out/{node}/{device}")["up"]
    site = new_site(topics=ENTRIES, sinks={"old": section})
    send("NBIRTH", "speed", None)
    send("NDATA", None, 0)
    sent(site, "old")
    pause(site, "old")
    send("NDATA", None, 1)
    follow(site, objection(site, way, sinks={"new": section}))
    send("NDATA", None, 2)
    assert resume(site, "new")["set_aside"] == 0
    assert [one["speed"] for one in stored(site)["out/n"] if "speed" in one] == [0, 1, 2]


def test_a_parquet_sink_knows_the_files_of_its_old_name(harness, tmp_path):
    files = tmp_path / "files"
    section = SinkSection.model_validate(sink(parquet={"directory": str(files), "period": "hour"}, columns=COLUMNS))

    def store(*numbers):
        device = harness.connect("device")
        for number in numbers:
            device.send(packets.publish("plant/a", b'{"n": %d}' % number, qos=1, packet_id=1))

    async def written(bridges, name):
        running = bridges.by_name[name]
        async with asyncio.timeout(PATIENCE_S):
            while running.state != "connected" or running.lag_records or list(files.glob(".*")):
                harness.settle()
                await asyncio.sleep(0.001)

    async def run():
        bridges = Bridges(harness.broker, "site")
        await bridges.configure({}, {"old": section})
        await written(bridges, "old")
        store(2, 3)
        bridges.renames.begin("old", "new")
        await bridges.configure({}, {"new": section})
        harness.advance(2 * 3600)
        await written(bridges, "new")
        (feed,) = bridges.by_name["new"].positions.logs
        seek = asyncio.ensure_future(bridges.by_name["new"].seek({feed: 0}))
        while not seek.done():
            harness.settle()
            await asyncio.sleep(0.001)
        await written(bridges, "new")
        await bridges.close()

    store(0, 1)
    harness.advance(2 * 3600)
    asyncio.run(run())
    assert sorted(pq.read_table(files)["n"].to_pylist()) == [0, 1, 2, 3]
