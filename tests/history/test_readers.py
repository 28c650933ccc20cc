"""Charts and queries find the readings of a history wherever its messages have gone."""

import asyncio
import json
from secrets import token_hex

import pytest

from highway.cli.console.exits import Exit
from highway.descriptions import Description
from highway.history import search as run_search
from highway.readings import block_encoding
from tests.harness.access import SiteBroker
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.publisher import publish_all
from tests.history.answers import chart, copy_files, query
from tests.history.api import FIRST_S, get
from tests.history.simulated_site import DAY_S, HISTORY, LOG, Site

ENTRY = {"topic": "meter/#", "log": "meter", "time_field": "ts"}
KEPT = ENTRY | {"history": "3650d", "retention": "1s"}
TOTAL = "select count(*), max(kwh) from readings"


def hourly(hours):
    return [json.dumps({"ts": FIRST_S + hour * 3600, "kwh": 100 + hour / 2, "volt": 230}).encode() for hour in hours]


def daily_use(broker):
    return [point["value"] for point in get(broker, "history", topic="meter/1", step="1d", aggregate="increase")]


@pytest.mark.slow
def test_readings_outlive_their_messages_their_key_and_their_entry(tmp_path):
    storage = {"reaper_interval": "100ms", "checkpoint_interval": "200ms"}
    with SiteBroker(tmp_path, topics=[KEPT], storage=storage) as broker:
        publish_all(broker.port, "meter/1", hourly(range(48)))
        wait_until(lambda: not get(broker, "history", topic="meter/1", time_field="$commit_ms"))
        (series,) = get(broker, "series", topic="meter/1", points="all")["series"]
        assert (series["field"], series["fields"], len(series["points"])) == ("kwh", ["kwh", "volt"], 48)
        assert daily_use(broker) == [11.5, 12]
        assert query(broker.data, TOTAL) == ([(48, 123.5)], "")
        assert query(broker.data, "select count(kwh) from readings", "--from", "1h")[0] == [(0,)]
        assert "--log meter" in broker.run("query", TOTAL, "--log", "_history-meter").err
        wait_until(lambda: "`highway query` reads" in broker.run("export", "csv", "meter").err)  # at a checkpoint
        assert "`highway query` reads" in broker.run("export", "csv", "meter/1").err

        broker.reload(topics=[ENTRY])
        publish_all(broker.port, "meter/1", hourly(range(48, 72)))
        assert daily_use(broker) == [11.5, 12, 12]
        assert broker.run("backup", "create", tmp_path / "backup").code == 0
        assert query(tmp_path / "backup", TOTAL) == ([(72, 135.5)], "")

        broker.reload(topics=[ENTRY | {"log": "moved"}])
        publish_all(broker.port, "meter/1", hourly(range(72, 96)))
        broker.restart()
        assert daily_use(broker) == [11.5, 12, 12, 12]
    assert query(broker.data, TOTAL, "--topic", "meter/1") == ([(96, 147.5)], "")


@pytest.mark.slow
def test_a_sensor_whose_messages_are_gone_keeps_its_last_values(tmp_path):
    entry = KEPT | {"fields": {"kwh": {"scale": 2}}}
    with SiteBroker(tmp_path, topics=[entry], storage={"reaper_interval": "100ms"}) as broker:
        for hours in range(200, 248), range(200):  # the last block has a backlog
            publish_all(broker.port, "meter/1", hourly(hours))
            wait_until(lambda: not get(broker, "history", topic="meter/1", time_field="$commit_ms"))
        last_ms = (FIRST_S + 247 * 3600) * 1000
        answer = get(broker, "values", topic="meter/1")
        found = [(value["field"], value["number"], value["time"]) for value in answer["values"]]
        assert found == [("kwh", 447, last_ms), ("volt", 230, last_ms)]
        assert (answer["field"], answer["complete"]) == ("kwh", True)
        assert get(broker, "sensors")["sensors"][0]["values"] == answer["values"][:1]
        assert get(broker, "values", topic="meter/2")["values"] == []


@pytest.mark.slow
@pytest.mark.parametrize("log", ["meter", "moved"])
def test_pages_and_a_new_rule_find_a_held_value_in_the_history(tmp_path, log):
    entry = KEPT | {"only_changes": True, "fields": {"kwh": {}, "fuse": {}}}
    with SiteBroker(tmp_path, topics=[entry], storage={"reaper_interval": "100ms"}) as broker:
        publish_all(broker.port, "meter/1", [json.dumps({"ts": FIRST_S, "fuse": 0}).encode(), *hourly(range(300))])
        wait_until(lambda: not get(broker, "history", topic="meter/1", time_field="$commit_ms"))
        broker.reload(topics=[entry | {"log": log}])
        for answer in (get(broker, "values", topic="meter/1"), *get(broker, "sensors")["sensors"]):
            assert [value["value"] for value in answer["values"][:2]] == [249.5, 0]
        broker.reload(topics=[entry | {"log": log, "fields": {"kwh": {}, "fuse": {"alarm": {"equals": 0}}}}])
        wait_until(lambda: [alarm["field"] for alarm in get(broker, "alarms")["alarms"]] == ["fuse"])


@pytest.mark.slow
def test_a_null_in_the_history_keeps_missing_open_after_an_edit(tmp_path):
    def tanks(**field):
        level = field | {"alarm": {"above": 110, "missing_after": "1s"}}
        return [KEPT | {"only_changes": True, "fields": {"level": level}}]

    def alarms():
        return {alarm["topic"]: alarm["state"] for alarm in get(broker, "alarms")["alarms"]}

    def store_in_a_block(topic, level):
        publish_all(broker.port, topic, [json.dumps({"level": level}).encode()])
        wait_until(lambda: not get(broker, "history", topic=topic, time_field="$commit_ms"))

    with SiteBroker(tmp_path, topics=tanks(valid=[0, 100]), storage={"reaper_interval": "100ms"}) as broker:
        store_in_a_block("meter/2", 120)  # the search reads backwards, so it reaches this value last
        store_in_a_block("meter/1", 50)
        store_in_a_block("meter/1", None)
        wait_until(lambda: alarms() == {"meter/1": "missing", "meter/2": "missing"})
        broker.reload(topics=tanks(valid=[0, 150]))
        wait_until(lambda: alarms()["meter/2"] == "above")
        assert alarms() == {"meter/1": "missing", "meter/2": "above"}


def with_site(test):
    """Run a coroutine with a simulated site, whose first span has the days of three meters."""

    def run(tmp_path):
        async def whole():
            site = Site().start()
            site.copy = tmp_path / "copy"  # for queries
            for number in range(3):
                site.store(LOG, *hourly(range(24)), topic=b"meter/%d" % number)
            try:
                await test(site)
            finally:
                await site.stop_writers()

        asyncio.run(whole())

    return run


async def counts(site, **asked):
    answer = await chart(site, topic="meter/+", aggregate="count", **asked)
    return {series["topic"]: series["messages"] for series in answer["series"]}, answer["damaged"]


ALL = {"meter/0": 24, "meter/1": 24, "meter/2": 24}


@pytest.fixture(autouse=True)
def _a_frame_for_each_block(monkeypatch):
    monkeypatch.setattr("highway.config.topics.history.FRAME_BYTES", 1)


def damage_block(site, topic):
    """Flip a bit in the block of a topic, while the broker is stopped."""
    site.close()
    logs = site.directory / "logs"
    (folder,) = [logs / name for name in site.filesystem.listdir(logs) if "history" in name]
    (segment,) = [folder / name for name in site.filesystem.listdir(folder) if name.endswith(".log")]
    data = bytearray(site.filesystem.content(segment))
    data[data.index(topic) + 40] ^= 1
    site.filesystem.overwrite(segment, bytes(data))


@pytest.mark.slow
@with_site
async def test_a_damaged_block_is_loud_and_spares_the_others(site):
    await site.write_all()
    site.pass_time(5 * DAY_S)
    await site.stop_writers()
    damage_block(site, b"meter/1")
    ran = highway("query", TOTAL, "--format", "csv", "--data-dir", copy_files(site, site.copy))
    assert (ran.code, ran.out.split()[-1]) == (Exit.DAMAGED, b"48,111.5")
    assert f"log {HISTORY}: offsets" in ran.err

    site.start()
    for _ in "found", "known":
        assert await counts(site) == ({"meter/0": 24, "meter/2": 24}, 1)
    site.checkpoint()
    rows, complaint = query(copy_files(site, site.copy), TOTAL)
    assert rows == [(48, 111.5)]
    assert "damaged blocks: 1" in complaint


@with_site
async def test_messages_stand_in_for_a_damaged_block(site):
    await site.write_all()
    await site.stop_writers()
    damage_block(site, b"meter/1")
    site.start()
    await site.stop_writers()
    assert await counts(site) == (ALL, 0)


@pytest.mark.slow
@with_site
async def test_a_block_of_a_later_version_is_left_out_with_a_word(site):
    await site.write_all()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(block_encoding, "VERSION", 2)
        site.store(LOG, *hourly(range(24)), topic=b"meter/3")
        await site.write_all()
    assert await counts(site) == (ALL, 1)
    ran = highway("query", TOTAL, "--data-dir", copy_files(site, site.copy))
    assert (ran.code, b"72" in ran.out, "unknown format" in ran.err) == (Exit.DAMAGED, True, True)


@with_site
async def test_a_chart_begins_again_if_retention_moves_its_messages_to_blocks(site):
    await site.look()
    read_coverage = run_search.read_coverage

    async def overtaken(*arguments):
        coverage = await read_coverage(*arguments)
        if site.contents(LOG):
            await site.write_all()
            site.pass_time(5 * DAY_S)
        return coverage

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(run_search, "read_coverage", overtaken)
        assert await counts(site) == (ALL, 0)
    assert not site.contents(LOG)


@with_site
async def test_blocks_show_no_reading_that_is_not_visible_yet(site):
    await site.write_all()
    site.store(LOG, *hourly(range(24, 48)), topic=b"meter/1")
    await site.write_all()
    site.broker.logs.feeds[LOG].visible_end = 80  # as after a new `delay`
    assert await counts(site) == (ALL | {"meter/1": 32}, 0)


@with_site
async def test_a_range_by_offset_or_count_has_only_messages(site):
    await site.write_all()
    assert await counts(site, **{"from": "-5"}) == ({"meter/2": 5}, 0)
    assert await counts(site, until="30") == ({"meter/0": 24, "meter/1": 6}, 0)
    assert query(copy_files(site, site.copy), TOTAL, "--from", "70")[0] == [(2, 111.5)]


@pytest.mark.slow
@with_site
async def test_the_default_field_and_the_columns_are_found_without_messages(site):
    await site.write_all()
    site.store(LOG, *[b'{"ts": %d, "watt": 5, "kwh": 1}' % (FIRST_S + DAY_S)] * 20, topic=b"meter/1")
    await site.write_all()
    first_day = {"topic": "meter/1", "until": f"@{(FIRST_S + DAY_S) * 1000}"}
    answers = []
    for _ in "with messages", "without":
        (series,) = (await chart(site, **first_day))["series"]
        columns, _ = query(copy_files(site, site.copy), "describe readings")
        answers.append((series["field"], columns))
        site.pass_time(5 * DAY_S)
    assert answers[0][0] == "watt"
    assert answers[0] == answers[1]


@pytest.mark.slow
@with_site
async def test_the_daily_increase_from_a_history_allows_for_gaps_and_resets(site):
    totals = {0: 24330.1, 12: 24335.2, 22: 24342.3, 23: 24343.3, 30: None, 36: 24350.3, 40: 2.0, 46: 3.5}
    readings = [json.dumps({"ts": FIRST_S + hour * 3600, "kwh": kwh}).encode() for hour, kwh in totals.items()]
    site.store(LOG, *readings, topic=b"meter/hall")
    await site.write_all()
    answer = await chart(site, topic="meter/hall", step="1d", aggregate="increase", time_zone="Europe/Berlin")
    assert [point["value"] for point in answer["series"][0]["points"]] == [12.2, 11.5]


@pytest.mark.slow
@with_site
async def test_each_message_has_its_columns_in_a_span_that_retention_has_cut(site):
    for hour in range(24):  # the clock of this sensor stands still
        payloads = [
            b'{"ts": %d, "kwh": %d, "pad": "%s"}' % (FIRST_S, hour * 4 + n, token_hex(200).encode()) for n in range(4)
        ]
        site.store(LOG, *payloads, topic=b"meter/stopped")
        site.pass_time(1800)
    await site.write_all()
    site.pass_time(3.75 * DAY_S)
    site.checkpoint()
    kept = len(site.contents(LOG))
    assert 0 < kept < 96
    statement = "select kwh, payload is not null from readings order by kwh"
    rows, _ = query(copy_files(site, site.copy), statement, "--topic", "meter/stopped")
    assert rows == [(number, number >= 96 - kept) for number in range(96)]

    site.description = Description()  # the messages now have other times than their blocks
    rows, _ = query(copy_files(site, site.copy), statement, "--topic", "meter/stopped")
    assert [number for number, _ in rows] == list(range(96))


@pytest.mark.slow
def test_a_query_has_the_fields_that_its_sample_lacks(tmp_path, monkeypatch):
    monkeypatch.setattr("highway.cli.commands.query.source._SAMPLE_READINGS", 1)
    usual = [{"temp": 21}] * 30
    rare = [{"co2": 400}, {"wave": list(range(20))}, [{"n": "lux", "v": 7}], [{"n": "uv", "v": 2}]]
    rare += [{"error": None}, {"error": "E42"}, {"error": None}]

    async def run():
        site = Site().start()
        for number, content in enumerate([*usual, *rare, *usual]):
            site.store(LOG, json.dumps(content).encode(), topic=b"site/%d" % number)
        before = copy_files(site, tmp_path / "messages")
        await site.write_all()
        for _ in range(2):
            site.pass_time(10 * DAY_S)
        assert not site.contents(LOG)
        await site.stop_writers()
        return before, copy_files(site, tmp_path / "blocks")

    for directory in asyncio.run(run()):
        assert {"co2", "wave", "lux", "uv"} <= {row[0] for row in query(directory, "describe readings")[0]}
        assert query(directory, "select error from readings where error is not null")[0] == [("E42",)]
        assert query(directory, "select max(co2), any_value(wave) from readings")[0] == [(400, str(list(range(20))))]
