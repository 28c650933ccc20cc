"""`seek` and `retry` drop no message that a bridge or sink has yet to deliver."""

import random
from dataclasses import replace

import pytest

from highway.errors import HighwayError, SeekRefusedError, StorageError
from highway.forwarding.sources import LogSource
from highway.storage.log.writer import SETTLING_CHECKPOINTS
from tests.forwarding.refusing_site import Site


@pytest.fixture(params=["puback", "http"])
def kind(request):
    return request.param


@pytest.fixture
def site(tmp_path, kind):
    random.seed(0)  # for the jitter of the backoff
    with Site(tmp_path, kind) as site:
        site.publish("a/0")
        site.drain(5)
        yield site


def check_seek(site, **offsets):
    feeds = site.broker.logs.feeds
    site.loop.run_until_complete(site.forwarder.refuse_skipping({feeds[log]: at for log, at in offsets.items()}))


def retry(site):
    return site.loop.run_until_complete(site.forwarder.retry())


def set_aside(site, *topics):
    """Give each topic a dead letter, which the target would accept afterwards."""
    site.publish(*topics, is_bad=True)
    for _ in range(100):
        site.publish("a/0")
        site.run(2)
        if site.dead_letters() == site.target.bad:
            break
    site.drain(5)
    site.target.bad.clear()


def test_the_refusal_counts_the_passed_messages_of_all_logs_and_names_the_oldest(site):
    site.forwarder.pause(is_paused=True)
    site.run(2)
    oldest_ms = site.loop.clock.now_ms()
    for topic in "b/0", "a/0", "a/0", "b/0":
        site.publish(topic)
        site.run(1)
    with pytest.raises(SeekRefusedError, match=f"up to 3 unsent messages .* seek to @{oldest_ms} "):
        check_seek(site, a=3, b=1)
    check_seek(site, a=1, b=0)


def test_a_seek_may_pass_the_offsets_that_compaction_has_emptied(site):
    site.forwarder.pause(is_paused=True)
    site.run(2)
    site.publish("a/0", "a/0", "a/0", "a/1")
    storage = site.broker.core.storage
    log = storage.logs["a"]
    seal = [lambda: log.drainer.flush(log.drainer.synced, everything=True), lambda: log.roll(lambda: None)]
    for step in *seal, *[storage.checkpoint] * SETTLING_CHECKPOINTS:
        site.run(2)
        step()
    site.run(2)
    storage.change_logs([replace(one.settings, cleanup="compact") for one in storage.logs.values()])
    storage.maintainer.compact_now(log)
    site.run(5)
    check_seek(site, a=3)
    with pytest.raises(SeekRefusedError):
        check_seek(site, a=4)


def test_a_seek_may_not_pass_a_message_that_waits_for_a_retry(site):
    site.publish("a/1", is_bad=True)
    site.publish("a/2")
    site.run(5, until=lambda: 2 in site.target.taken)
    assert site.blocking() == {1}
    with pytest.raises(SeekRefusedError):
        check_seek(site, a=2)
    check_seek(site, a=1)


def test_a_seek_may_pass_a_dead_letter_which_stays(site):
    set_aside(site, "a/1")
    check_seek(site, a=2)
    site.loop.run_until_complete(site.forwarder.seek({site.broker.logs.feeds["a"]: 2}))
    site.run(5)
    assert site.dead_letters() == {1}


@pytest.mark.slow
def test_a_dead_letter_that_no_filter_matches_stays_until_its_filter_returns(site):
    set_aside(site, "a/1", "a/2")
    site.restart(topics=site.filters("a/0", "a/2"))
    assert retry(site) == 1
    site.run(5)
    assert (site.dead_letters(), site.target.taken[-1]) == ({1}, 2)

    site.restart(topics=site.filters("a/#"))
    assert retry(site) == 1
    site.run(5)
    assert (site.dead_letters(), site.target.taken[-1], site.forwarder.status()["lost"]) == (set(), 1, 0)


@pytest.mark.slow
def test_a_dead_letter_that_is_older_than_its_filter_stays(tmp_path, kind):
    with Site(tmp_path, kind, start="latest" if kind == "http" else "stored") as site:
        site.publish("a/0")
        site.drain(5)
        set_aside(site, "a/1")
        site.restart(topics=site.filters("a/0"))
        site.run(1)
        feed = site.broker.logs.feeds["a"]
        site.loop.run_until_complete(site.forwarder.seek({feed: feed.visible_end}))  # forgets the removed filter
        site.run(1)
        site.restart(topics=site.filters("a/#"))
        assert retry(site) == 0
        site.run(5)
        assert site.dead_letters() == {1}


@pytest.mark.slow
def test_excluding_a_refused_topic_ends_the_wait_without_dead_letters(site):
    site.publish("a/1", "a/1", is_bad=True)
    site.run(5, until=site.blocking)
    assert site.forwarder.waiting
    site.restart(topics=site.filters("a/0"))
    retry(site)
    site.run(5)
    assert (site.forwarder.waiting, site.dead_letters()) == (0, set())


def test_a_retry_reports_an_unreadable_log_and_sends_the_dead_letters_of_the_others(site, monkeypatch):
    set_aside(site, "a/1", "b/1")
    read = LogSource.read

    async def fail_in_a(source, *arguments):
        if source.name == "a":
            raise StorageError("bad sector")
        return await read(source, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(LogSource, "read", fail_in_a)
        with pytest.raises(StorageError, match=r"log a .* bad sector"):
            retry(site)
    site.run(5)
    assert (site.dead_letters(), site.target.taken[-1]) == ({1}, 2)


@pytest.mark.parametrize("kind", ["http"])  # a bridge lets the reload wait
def test_a_retry_that_a_reload_interrupts_changes_nothing(site, monkeypatch):
    set_aside(site, "a/1")
    read = LogSource.read

    async def close_and_read(source, *arguments):
        await site.forwarder.close()
        return await read(source, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(LogSource, "read", close_and_read)
        with pytest.raises(HighwayError, match="run the command again"):
            retry(site)
    assert site.dead_letters() == {1}
