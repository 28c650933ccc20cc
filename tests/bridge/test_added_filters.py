"""A filter that is added to a bridge forwards no older messages, and no topic that was matched before skips any."""

import json

import pytest

from tests.bridge.commands import in_loop
from tests.bridge.gateway_outages import TOPICS, failure_of
from tests.bridge.in_process import Centre, delete_everything, forward, new_bridge, publish, settled
from tests.bridge.moved_topics import LOGS, move
from tests.broker.harness import BrokerHarness
from tests.harness.depth import seeds


class Site:
    """A gateway whose bridge is connected only during `forwarded`. Each action has a commit time of its own."""

    def __init__(self, folder):
        self.gateway = BrokerHarness(folder / "gateway", LOGS)
        self.centre = Centre(folder / "centre")
        self.bridge = None

    async def configure(self, *filters, how="reload", start="stored", **settings):
        if self.bridge is not None and how != "kill":
            await self.bridge.close()
        self.gateway.advance(1)
        if how != "reload":
            getattr(self.gateway, how)()
        topics = [{"from": one} if isinstance(one, str) else one for one in filters]
        self.bridge = await new_bridge(self.gateway, topics=topics, start=start, **settings)
        self.gateway.advance(1)

    def publish(self, payload, *topics, **options):
        for topic in topics:
            publish(self.gateway, topic, payload.encode(), **options)
        self.gateway.advance(1)

    async def seek_to_earliest(self, *logs):
        for log in logs:
            self.bridge.positions.seek(self.bridge.positions.logs[self.gateway.broker.logs.feeds[log]], 0)
        await settled(self.gateway, self.bridge.tick())

    async def forwarded(self):
        await forward(self.gateway, self.bridge, self.centre)
        assert (self.bridge.lag_records, self.bridge.positions.lost) == (0, 0)
        found = {}
        for message in self.centre.office.messages():
            found.setdefault(message.topic, []).append(message.payload.decode())
        return found


@pytest.fixture
def site(tmp_path):
    """The topics below `q` have the log `a`, and those below `p` share the log `other`."""
    site = Site(tmp_path)
    move(site.gateway, b"q/#", "a")
    return site


@pytest.mark.slow
@pytest.mark.parametrize("how", ["reload", "restart", "kill"])
@pytest.mark.parametrize(("start", "added"), [("stored", ["new"]), ("earliest", ["old", "new"])])
@in_loop
async def test_a_wider_filter_keeps_the_backlog_and_starts_its_new_topics_as_configured(site, how, start, added):
    await site.configure("p/a", start=start)
    site.publish("old", *TOPICS)
    await site.configure("p/#", "q/a", how=how, start=start)
    site.publish("new", *TOPICS)
    await site.configure("p/#", "q/a", how=how, start=start)
    assert await site.forwarded() == {"p/a": ["old", "new"], "p/b": added, "q/a": added}


@in_loop
async def test_the_first_outgoing_filter_of_a_bridge_is_an_added_one(site):
    await site.configure({"from": "#", "direction": "in"})
    site.publish("old", "p/a")
    await site.configure("#")
    site.publish("new", "p/a")
    assert await site.forwarded() == {"p/a": ["new"]}


@in_loop
async def test_after_an_upgrade_all_filters_are_old(site):
    memory = {"created_ms": site.gateway.storage.time.now_ms()}
    site.gateway.storage.put([(b"b/up", json.dumps(memory).encode())])
    site.publish("old", *TOPICS)
    await site.configure("+/a", how="restart")
    assert await site.forwarded() == {"p/a": ["old"], "q/a": ["old"]}


@in_loop
async def test_a_filter_that_returns_keeps_its_backlog_and_skips_the_time_without_it(site):
    await site.configure("+/a")
    site.publish("before", *TOPICS)
    await site.configure("p/typo")
    site.publish("between", *TOPICS)
    await site.configure("+/a")
    site.publish("after", *TOPICS)
    assert await site.forwarded() == {"p/a": ["before", "after"], "q/a": ["before", "after"]}


@in_loop
async def test_messages_that_were_deleted_while_their_filter_was_removed_are_not_lost(site):
    await site.configure("q/a")
    await site.configure("p/a")
    site.publish("between", "q/a")
    delete_everything(site.gateway)
    await site.configure("q/a")
    site.publish("after", "q/a")
    assert await site.forwarded() == {"q/a": ["after"]}


@pytest.mark.slow
@in_loop
async def test_the_older_messages_of_an_added_log_are_no_lag(site):
    await site.configure("p/a")
    site.publish("old", "q/a")
    await site.configure("p/a", "q/a")
    assert site.bridge.lag_records == 0


@pytest.mark.slow
@pytest.mark.parametrize(("logs", "topics"), [(["a"], ["q/a"]), (["other"], ["p/a"]), (["a", "other"], ["p/a", "q/a"])])
@in_loop
async def test_a_seek_brings_older_messages_only_for_its_logs_and_the_filters_of_that_time(site, logs, topics):
    await site.configure("+/c")
    site.publish("old", *TOPICS)
    await site.configure("+/a")
    await site.seek_to_earliest(*logs)
    await site.configure("#", how="restart")
    assert await site.forwarded() == {topic: ["old"] for topic in topics}


@pytest.mark.parametrize("was_connected", [False, True])
@in_loop
async def test_an_added_filter_brings_the_current_retained_values(site, was_connected):
    await site.configure("p/a")
    if was_connected:
        await site.forwarded()
    site.publish("replaced", "p/b", "q/a", retain=True)
    site.publish("current", "p/b", "q/a", retain=True)
    await site.configure("#")
    assert await site.forwarded() == {"p/b": ["current"], "q/a": ["current"]}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(12))
def test_random_edits_outages_and_moves_lose_no_message_or_alarm_and_send_no_older_one(seed):
    report = failure_of(seed)
    assert not report, f"{report}\n\nTo repeat it: make model KIND=gateway SEED={seed} RUNS=1"
