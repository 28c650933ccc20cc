"""Flood protection keeps its promise where the backlogs, which are only a cache, are incomplete."""

import pytest

from highway.broker.flood_protection import awaited_messages, copy_costs
from highway.broker.logs import backlog, shared_search
from highway.broker.operations import administration
from highway.errors import StorageError
from highway.storage.log.search import Search
from tests.broker.flood_protection.awaited_messages import STOPS, command, flood, sleep, start, wait, wake
from tests.broker.workers import configure, work, worker
from tests.harness import packets
from tests.harness.timing import calls_of

pytestmark = pytest.mark.slow

LIMIT = 10


@pytest.fixture
def harness(tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "MAX_BACKLOG", LIMIT)
    monkeypatch.setattr(copy_costs, "MAX_WAITING", LIMIT)
    return start(tmp_path)


@pytest.fixture
def reads(monkeypatch):
    """The offsets at which flood protection has searched the log."""
    offsets, read = [], shared_search.batches_at
    monkeypatch.setattr(shared_search, "batches_at", lambda log, at, names: offsets.append(at) or read(log, at, names))
    return offsets


def numbered(count, first=0):
    return [b"%d" % number for number in range(first, first + count)]


@pytest.mark.sampled
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("topic_filter", ["door/#", "$share/g/door/#"])
@pytest.mark.parametrize("count", [LIMIT, LIMIT + 1, 3 * LIMIT])
def test_the_oldest_messages_stay_however_many_wait(harness, caplog, count, topic_filter, stop):
    sleep(harness, topic_filter=topic_filter)
    command(harness, *numbered(count))
    getattr(harness, stop)()
    flood(harness)
    assert wake(harness) == (numbered(LIMIT), count > LIMIT)
    assert ("too many to keep" in caplog.text) == (count > LIMIT)


def test_qos_0_messages_use_none_of_the_allowance(harness, caplog):
    sleep(harness)
    command(harness, *[b"reading"] * 3 * LIMIT, qos=0)
    command(harness, *numbered(LIMIT))
    command(harness, *[b"reading"] * 3 * LIMIT, qos=0)
    flood(harness)
    assert wake(harness) == (numbered(LIMIT), True)
    assert "too many to keep" not in caplog.text


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("readings", [LIMIT // 2, 3 * LIMIT], ids=["listed", "searched"])
def test_qos_0_jobs_that_a_named_group_has_finished_use_none_of_a_sessions_allowance(harness, readings, stop):
    configure(harness, named_groups={b"$share/g/door/#": None})
    sleep(harness)
    command(harness, *numbered(readings, 100), qos=0)
    command(harness, *numbered(2))
    member = worker(harness, group="$share/g/door/#")
    assert len(work(member)) == readings + 2
    member.drop()
    wait(harness, 5)
    command(harness, b"2", qos=0)
    getattr(harness, stop)()
    flood(harness)
    assert wake(harness) == (numbered(3), True)
    assert work(worker(harness, group="$share/g/door/#")) == [2]


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("rounds", [1, 2], ids=["one deletion", "two deletions"])
def test_qos_0_jobs_of_a_stalled_named_group_displace_no_message_of_a_session(harness, rounds, stop):
    configure(harness, named_groups={b"$share/g/door/#": None})
    sleep(harness)
    command(harness, *numbered(3 * LIMIT, 100), qos=0)
    if rounds == 2:
        flood(harness)
    command(harness, *numbered(LIMIT + 1))
    getattr(harness, stop)()
    flood(harness)
    kept = numbered(LIMIT, 100) + numbered(LIMIT)
    assert wake(harness) == (kept, True)
    assert work(worker(harness, group="$share/g/door/#")) == list(map(int, kept))


@pytest.mark.sampled
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("topic_filter", ["door/#", "$share/g/door/#"])
@pytest.mark.parametrize("count", [LIMIT - 1, 3 * LIMIT], ids=["listed", "searched"])
def test_qos_0_messages_stay_too_if_min_qos_raises_them(harness, caplog, count, topic_filter, stop):
    harness.change_entries("other", min_qos=1)
    sleep(harness, topic_filter=topic_filter)
    command(harness, *numbered(count), qos=0)
    command(harness, b"last")
    getattr(harness, stop)()
    flood(harness)
    assert wake(harness) == ([*numbered(min(count, LIMIT)), b"last"], count > LIMIT)
    assert ("too many to keep" in caplog.text) == (count > LIMIT)


@pytest.mark.parametrize("stop", ["restart", "kill"])
def test_an_unacknowledged_message_that_min_qos_has_raised_stays(harness, stop):
    harness.change_entries("other", min_qos=1)
    sleep(harness)
    door = harness.connect("door", clean=False)
    command(harness, b"1", qos=0)
    assert [message.qos for message in door.messages()] == [1]
    flood(harness)
    getattr(harness, stop)()
    assert wake(harness) == ([b"1"], False)


def test_min_qos_copies_nothing_for_a_subscription_with_qos_0(harness):
    harness.change_entries("other", min_qos=1)
    sleep(harness, qos=0)
    command(harness, b"1", qos=0)
    flood(harness)
    assert wake(harness) == ([], True)


def test_each_session_of_a_filter_keeps_the_oldest_from_its_own_position(harness):
    for name, first in ("early", 0), ("late", 100):
        sleep(harness, name)
        command(harness, *numbered(3 * LIMIT, first))
    flood(harness)
    assert wake(harness, "late") == (numbered(LIMIT, 100), True)
    assert wake(harness, "early")[0][:LIMIT] == numbered(LIMIT)


@pytest.mark.parametrize("stop", STOPS)
def test_a_search_that_copies_everything_causes_no_gap_notice(harness, monkeypatch, stop):
    monkeypatch.setattr(backlog, "MAX_BACKLOG", 2)
    sleep(harness)
    command(harness, *numbered(LIMIT))
    flood(harness)
    getattr(harness, stop)()
    assert wake(harness) == (numbered(LIMIT), False)


def test_subscriptions_share_one_read_and_need_none_once_their_allowance_is_full(harness, reads):
    for topic_filter in "#", "door/#", "+/lock":
        sleep(harness, topic_filter, topic_filter)
    command(harness, *numbered(3 * LIMIT))
    flood(harness)
    assert 0 < len(reads) == len(set(reads))
    reads.clear()
    command(harness, *numbered(3 * LIMIT))
    flood(harness)
    assert not reads


def test_abandoned_wide_subscribers_displace_no_command_of_a_long_sleeper(harness, monkeypatch):
    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 12_000)
    sleep(harness)
    command(harness, b"open", b"close")
    flood(harness)
    harness.advance(30 * 86_400)
    for number in range(8):
        sleep(harness, f"dashboard-{number}", "#")
        command(harness, *numbered(2 * LIMIT), topic="meter")
    flood(harness)
    assert harness.broker.router.copies.size >= 12_000
    assert wake(harness) == ([b"open", b"close"], False)


@pytest.mark.parametrize(("failures", "expected"), [(3, ([b"open"], False)), (1000, ([], True))])
def test_a_failed_read_is_retried_but_stops_neither_retention_nor_other_copies(
    harness, monkeypatch, failures, expected
):
    sleep(harness)
    command(harness, b"open")
    harness.restart()
    sleep(harness, "lamp", "lamp/#")
    command(harness, b"on", topic="lamp/1")
    failing, scan = iter(range(failures)), Search.scan

    async def fail_at_first(search, *arguments):
        batches = await scan(search, *arguments)
        if next(failing, None) is not None:
            raise StorageError("out of memory")
        return batches

    monkeypatch.setattr(Search, "scan", fail_at_first)
    flood(harness)
    assert wake(harness) == expected
    assert wake(harness, "lamp") == ([b"on"], False)


@pytest.mark.parametrize(("count", "is_paused"), [(1, False), (100, True)])
def test_only_a_publisher_that_outruns_the_search_is_paused_and_only_until_its_end(
    harness, monkeypatch, count, is_paused
):
    sleep(harness, "dashboard", "#")
    command(harness, *[b"reading"] * 100, qos=0)
    meter, read, pauses = harness.connect("meter"), shared_search.batches_at, []

    async def read_one_batch_beside_meter(*arguments):
        if len(pauses) < 2:
            meter.feed(packets.publish("meter", b"1") * count)
            pauses.append(not meter.link.reading)
        return (await read(*arguments))[:1]

    monkeypatch.setattr(shared_search, "batches_at", read_one_batch_beside_meter)
    flood(harness)
    assert (pauses, meter.link.reading) == ([False, is_paused], True)


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("topic_filter", ["door/#", "$share/g/door/#"])
def test_only_the_loss_is_reported_and_not_the_other_topics_between_the_copies(harness, topic_filter, stop):
    sleep(harness, topic_filter=topic_filter)
    for payload in numbered(2 * LIMIT):
        command(harness, b"on", topic="lamp")
        command(harness, payload)
    flood(harness)
    flood(harness)
    getattr(harness, stop)()
    messages = harness.connect("door", clean=False).drain()
    assert [message.topic for message in messages] == ["door/lock"] * LIMIT + ["$gap/other"]
    harness.advance(31)
    assert [key for key, _ in harness.storage.meta.items(b"K/")] == [b"K/other"]


@pytest.mark.sampled
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("is_update_first", [True, False])
def test_long_backlogs_give_way_to_an_update_that_fits(harness, monkeypatch, stop, is_update_first):
    def send_update():
        sleep(harness)
        command(harness, *update)

    def abandon_sessions():
        for number in range(10):
            sleep(harness, f"dashboard-{number}", f"plant/{number}")
            command(harness, *numbered(LIMIT + 1), topic=f"plant/{number}")

    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 16_000)
    monkeypatch.setattr(copy_costs, "_FEW_COPIES", 1)
    update = [part * 900 for part in numbered(LIMIT)]
    for step in (send_update, abandon_sessions)[:: 1 if is_update_first else -1]:
        step()
        flood(harness)
        getattr(harness, stop)()
    assert wake(harness) == (update, False)
    assert wake(harness, "dashboard-0")[0][:1] == [b"0"]


def test_a_backlog_that_grows_long_over_several_runs_gives_way_too(harness, monkeypatch):
    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 11_700)
    monkeypatch.setattr(copy_costs, "_FEW_COPIES", 1)
    sleep(harness, "dashboard", "plant")
    for _ in range(3):
        command(harness, *numbered(LIMIT // 2), topic="plant")
        flood(harness)
        harness.kill()
    sleep(harness)
    update = [part * 900 for part in numbered(LIMIT)]
    command(harness, *update)
    flood(harness)
    assert wake(harness) == (update, False)


@pytest.mark.sampled
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("is_archive_first", [True, False])
def test_a_long_backlog_within_its_share_outlasts_a_large_rollout(harness, monkeypatch, stop, is_archive_first):
    def leave_archive_behind():
        sleep(harness, "archive", "plant")
        command(harness, *numbered(LIMIT + 1), topic="plant")

    def begin_rollout():
        for number in range(5):
            sleep(harness, f"device-{number}", f"update/{number}")
            command(harness, *[bytes(900)] * LIMIT, topic=f"update/{number}")

    monkeypatch.setattr(awaited_messages, "MAX_KEPT_BYTES", 24_000)
    monkeypatch.setattr(copy_costs, "_FEW_COPIES", 1)
    for step in (leave_archive_behind, begin_rollout)[:: 1 if is_archive_first else -1]:
        step()
        flood(harness)
        getattr(harness, stop)()
    assert wake(harness, "archive") == (numbered(LIMIT), True)


def test_dropping_an_abandoned_session_frees_its_copies_and_marks(harness, caplog):
    sleep(harness)
    command(harness, *numbered(2 * LIMIT))
    flood(harness)
    assert "highway sessions drop" in caplog.text
    administration.drop_session(harness.broker, "door")
    harness.advance(30)
    assert [key for prefix in (b"k/", b"K/") for key, _ in harness.storage.meta.items(prefix)] == [b"K/other"]


@pytest.mark.interpreted("counts calls")
def test_untouched_copies_cost_no_calls(tmp_path):
    def idle_calls(count):
        harness = start(tmp_path / str(count), retention_ms=86_400_000)
        sleep(harness)
        harness.connect("office").send(packets.publish("door/lock", b"", qos=1, packet_id=1) * count)
        flood(harness)
        assert len(list(harness.storage.meta.items(b"k/"))) == count
        return calls_of(lambda: harness.advance(30))

    assert idle_calls(1000) < idle_calls(100) + 200
