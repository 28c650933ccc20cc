"""A bridge with `send_interval` collects messages, thins some, and lets urgent ones pass."""

import asyncio
from dataclasses import replace

import pytest

from highway.bridge import bridge, rounds
from highway.bridge.handshake import Peer
from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.extensions.bridge_properties import Trail
from highway.broker.message import Message
from highway.config.forwarders.bridges import BridgeSection
from highway.storage import Gap
from tests.bridge import moved_topics
from tests.bridge.commands import in_loop, losses
from tests.bridge.in_process import new_hops, publish, settled
from tests.bridge.metered_site import INTERVAL_S, ITEMS, Site, read
from tests.storage.simulated_filesystem import Crash


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def thinned(site):
    return site.bridge.status()["thinned"]


@in_loop
async def test_messages_wait_until_their_interval_ends(site):
    await site.start()
    await site.publish("a/all/t", 1)
    await site.wait(INTERVAL_S - 1)
    await site.publish("b/all/t", 2)
    assert (site.arrived(), site.bridge.lag_records) == ([], 2)
    assert site.bridge.lag_seconds < site.bridge.expected_lag_s == INTERVAL_S
    site.gateway.advance(1)
    site.store("a/all/t", 3)
    await site.wait(0)
    assert sorted(site.arrived()) == [1, 2]
    await site.wait()
    assert site.arrived() == [3]


@in_loop
async def test_nothing_waits_with_an_interval_of_zero(site):
    await site.start(send_interval="0s", topics=ITEMS[-1:])
    await site.publish("a/all/t", 1)
    assert site.arrived() == [1]


def test_the_gateways_of_a_fleet_send_at_different_times(site):
    section = BridgeSection(**site.keys)
    hops = new_hops(site.gateway, "up", section, Peer())
    fleet = [rounds.Rounds(site.gateway.storage, "up", section, f"site{number}", hops) for number in range(20)]
    seconds = {sum(one.interval_at(1000 * second) for second in range(INTERVAL_S)) for one in fleet}
    assert len(seconds) > 15


@pytest.mark.slow
@pytest.mark.parametrize("rate_limit", ["unlimited", "1MB/h"])
@in_loop
async def test_a_round_takes_three_bundles_after_a_connect_and_then_one(site, rate_limit):
    await site.start(rate_limit=rate_limit)
    for bundles in (3, 1):
        site.link.writes.clear()
        for number in range(50):
            site.store("a/all/t", number)
            site.gateway.advance(0.01)
        await site.wait()
        assert (site.arrived(), len(site.link.writes)) == (list(range(50)), bundles)


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["a/now/door", "a/latest/$highway/alarms/cold", "a/latest/setpoint"])
@in_loop
async def test_an_urgent_message_takes_only_the_round_of_its_log_along(site, topic):
    await site.start(topics=[*ITEMS, 'a/latest/setpoint in 1 "" site7/'])
    site.store("b/all/t", 0)
    site.store("a/latest/t", 1, 2)
    site.store(topic, 3, 4)
    await site.publish("a/all/t", 5)
    assert site.arrived() == [2, 3, 4]


@in_loop
async def test_fetched_and_unforwarded_messages_neither_wait_nor_end_a_round(site):
    await site.start(topics=[*ITEMS, 'a/# in 1 "" commands/'])
    await site.publish("a/local", 0)
    assert site.bridge.lag_records == 0
    await site.publish("a/latest/t", 1)
    await site.publish("a/local", 2, message_expiry_interval=1)
    publish(site.centre, "commands/a/now/door", b"3")
    publish(site.centre, "commands/a/latest/t", b"4")
    site.arrived()
    await site.flow()
    assert [one.payload for one in read(site.gateway, "$replay/earliest/a/#")][-2:] == [b"3", b"4"]
    assert site.arrived() == []
    await site.wait()
    assert (site.arrived(), thinned(site)) == ([1], 0)


@pytest.mark.parametrize(("max_hops", "mode"), [(1, None), (2, "latest"), (None, "latest")])
def test_a_message_that_max_hops_stops_replaces_no_other(site, max_hops, mode):
    section = BridgeSection(**site.keys, max_hops=max_hops)
    modes = rounds.SendModes("up", section, new_hops(site.gateway, "up", section, Peer()))
    assert modes.of_record((0, 0, 0, b"a/latest/t", Trail(1, 1_800_000_000_000).encode(), b""), 0) == mode


@in_loop
async def test_a_message_that_expires_within_two_intervals_is_sent_at_once_with_one_warning(site, caplog):
    await site.start()
    await site.publish("a/all/lasting", 1, message_expiry_interval=2 * INTERVAL_S)
    assert site.arrived() == []
    await site.publish("a/all/brief", 2, 3, message_expiry_interval=2 * INTERVAL_S - 1)
    assert site.arrived() == [1, 2, 3]
    assert caplog.text.count("'a/all/brief' expire too soon") == 1


@in_loop
async def test_a_latest_value_waits_even_if_it_expires(site):
    await site.start()
    await site.publish("a/latest/t", 1, 2, message_expiry_interval=10)
    await site.wait()
    assert (site.arrived(), thinned(site), losses(site.bridge)) == ([], 1, {"expired": 1})


@pytest.mark.slow
@in_loop
async def test_a_backlog_keeps_the_last_value_of_each_interval_and_a_seek_fetches_the_rest(site):
    await site.start()
    await site.disconnect()
    for first in (10, 20, 30):
        await site.wait()
        site.store("a/latest/t", first, first + 1, retain=True)
        site.store("a/all/t", first + 2, first + 3)
    await site.connect()
    assert site.arrived() == [11, 12, 13, 21, 22, 23, 31, 32, 33]
    assert (thinned(site), losses(site.bridge)) == (3, {})

    await site.reload(topics=[item | {"send": "all"} for item in ITEMS])
    old_link = site.link
    await settled(site.gateway, site.bridge.seek(dict.fromkeys(site.bridge.positions.logs, 0)))
    await site.until(lambda: site.link is not old_link)
    await site.connect()
    assert site.arrived() == [10, 20, 30]
    assert [one.payload for one in read(site.centre, "site7/#")] == [b"31"]


@in_loop
async def test_only_a_retained_message_replaces_a_retained_one(site):
    await site.start()
    for number, retain in enumerate([False, True, False, True, False, False]):
        site.store("a/latest/t", number, retain=retain)
    await site.wait()
    assert site.arrived() == [3, 5]
    site.store("a/latest/t", 6)
    site.store("a/latest/t", 7, "", retain=True)
    await site.wait()
    assert (site.centre.office.payloads(), read(site.centre, "site7/#")) == ([b""], [])


@pytest.mark.parametrize("prefix", ["", "hall/"])
@in_loop
async def test_sparkplug_waits_but_is_never_thinned(site, prefix):
    await site.start(topics=[{"from": "#", "send": "latest"}])
    await site.publish(f"{prefix}spBv1.0/plant/NDATA/press", 1, 2)
    assert site.arrived() == []
    await site.wait()
    assert site.arrived() == [1, 2]


@in_loop
async def test_a_refused_topic_is_thinned_before_it_waits_for_a_retry(site):
    everything = AclRule(True, frozenset(Permission), b"#")
    denied = AclRule(False, frozenset([Permission.PUBLISH]), b"site7/a/latest/t")
    site.centre.broker.reconfigure(replace(site.centre.settings, acl=(denied, everything)))
    await site.start(backoff="1h")
    for first in (10, 20):
        site.store("a/latest/t", first, first + 1)
        site.store("a/all/t", first + 2)
        await site.wait()
    assert (site.arrived(), site.bridge.waiting) == ([12, 22], 2)
    site.centre.broker.reconfigure(replace(site.centre.settings, acl=(everything,)))
    site.centre.broker.admission.refresh_permissions()
    await settled(site.gateway, site.bridge.retry())
    await site.flow()
    assert site.arrived() == [11, 21]


@in_loop
async def test_a_resent_round_is_stored_once_and_counted_once(site):
    await site.start()
    site.store("a/all/t", 0)
    site.store("a/latest/t", 1, 2, 3)
    site.link.carries_answers = False
    site.bridge._outbound._widen()
    await site.wait()
    await site.disconnect()
    await site.connect()
    assert (site.arrived(), thinned(site), site.bridge.counters.resent) == ([0, 3], 2, 2)


@in_loop
async def test_sys_topics_send_their_last_value_each_interval(site):
    urgent = {"from": "$SYS/now", "to": "site7/%t", "send": "immediately"}
    await site.start(topics=[urgent, {"from": "$SYS/load", "to": "site7/%t"}])
    for topic, payload in [(b"$SYS/load", b"1"), (b"$SYS/now", b"2"), (b"$SYS/load", b"3")]:
        site.bridge.take_own_value(Message(topic, payload, 0, False, b""))
    await site.flow()
    assert site.arrived() == [2]
    await site.wait()
    assert site.arrived() == [3]


@in_loop
async def test_closing_sends_the_round_and_waits_for_its_acknowledgement(site, monkeypatch):
    monkeypatch.setattr(bridge, "LAST_ROUND_S", 3600)
    await site.start()
    site.store("a/latest/t", 1, 2)
    site.store("a/all/t", 3)
    site.store("a/local", 4)
    await site.close()
    assert (site.arrived(), site.bridge.lag_records) == ([2, 3], 0)


@in_loop
async def test_a_power_cut_after_a_change_of_the_interval_sends_no_replaced_value(site):
    await site.start()
    for number in (1, 2):
        site.store("b/latest/t", number)
        await site.wait(60)
    await site.reload(send_interval="10s")
    await site.crash(Crash.NOTHING)
    assert site.arrived() == [2]


@pytest.mark.slow
@pytest.mark.parametrize("breaks", [False, True])
@in_loop
async def test_closing_gives_up_on_a_silent_or_broken_link(site, monkeypatch, breaks):
    monkeypatch.setattr(bridge, "LAST_ROUND_S", 3600 if breaks else 0.01)
    await site.start()
    site.store("a/all/t", 1, 2)
    site.link.carries_answers = False
    reloading = asyncio.ensure_future(site.reload())
    if breaks:
        await site.until(lambda: site.bridge._outbound.inflight)
        site.link.close()
    await reloading
    assert site.arrived() == [1, 2]


@in_loop
async def test_an_urgent_topic_that_has_moved_does_not_wait_for_its_former_log(tmp_path):
    site = Site(tmp_path, moved_topics.LOGS)
    await site.start()
    await site.publish("p/all/t", 1)
    moved_topics.move(site.gateway, b"p/#", "a")
    site.store("p/now/door", 2)
    await site.wait(1)
    assert site.arrived() == [1, 2]


@in_loop
async def test_the_interval_of_a_delayed_log_starts_after_the_delay(tmp_path):
    site = Site(tmp_path, delays={"a": 1000 * INTERVAL_S})
    await site.start()
    for number in (1, 2):
        site.store("a/latest/t", number)
        await site.wait(10)
    await site.wait()
    assert site.arrived() == []
    await site.wait()
    assert site.arrived() == [2]


@in_loop
async def test_a_full_round_thins_its_known_topics_and_sends_the_others_whole(site, monkeypatch, caplog):
    monkeypatch.setattr(rounds, "MAX_ROUND_BYTES", 200)
    await site.start()
    for number in range(9):
        site.store(f"a/latest/{number % 3}", number)
    await site.flow()
    assert site.arrived() == []
    await site.wait()
    assert site.arrived() == [2, 5, 6, 7, 8]
    assert caplog.text.count("too many topics") == 1


@in_loop
async def test_an_urgent_message_does_not_wait_for_the_scan_of_another_log(site, monkeypatch):
    monkeypatch.setattr(rounds, "SCAN_RECORDS", 4)
    monkeypatch.setattr(rounds, "TURN_RECORDS", 8)
    await site.start()
    site.store("a/latest/t", *range(1, 101))
    site.gateway.advance(INTERVAL_S)
    await site.publish("b/now/door", 0)
    assert (site.arrived(), thinned(site)) == ([0, 100], 99)


@in_loop
async def test_damage_in_the_middle_of_a_round_counts_as_lost(site, monkeypatch):
    await site.start()
    site.bridge._outbound._widen()
    source = site.bridge.positions.logs[site.gateway.broker.logs.feeds["a"]].source
    intact_read, gap = source.read, Gap(source.end + 1, source.end + 2, "corrupt", 0)
    monkeypatch.setattr(
        source, "read", lambda offset, end, _: intact_read(offset + (offset == gap.from_offset), end, 1)
    )
    monkeypatch.setattr(source, "losses", lambda offset, end: [gap] * (offset <= gap.from_offset < end))
    site.store("a/all/t", 0, 1, 2)
    await site.wait()
    assert (site.arrived(), losses(site.bridge)) == ([0, 2], {"lost": 1})
