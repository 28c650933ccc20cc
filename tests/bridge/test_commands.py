"""Commands have the policy of readings: the gateway owns its position, and what it doesn't store is counted."""

import shutil
from dataclasses import replace

import pytest

from highway.bridge import dead_letters
from highway.bridge.subscriptions import QUICK_RENEWALS
from highway.broker.extensions.bookmarks import BOOKMARK, REFUSED
from highway.broker.logs import removed_logs
from highway.config import Source
from highway.mqtt import V5
from highway.mqtt.client import ClientProtocol
from tests.bridge.commands import ALL, FRESH, PRESS, command, end_session, in_loop, losses, stored
from tests.bridge.conftest import LAYOUTS
from tests.bridge.in_process import Fetching, delete_everything, fetch, new_bridge, publish, remove_topic_logs, settled
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5


def copy_of(harness, directory):
    harness.restart()
    clock = type(harness.clock)()
    clock.advance(harness.clock.monotonic() - clock.monotonic() + 1)
    return BrokerHarness(shutil.copytree(harness.directory, directory / "copy"), clock=clock)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("centre", LAYOUTS, indirect=True)
@pytest.mark.parametrize("has_ended", [False, True], ids=["session", "no session"])
@pytest.mark.parametrize(
    ("before", "after", "waiting"),
    [(ALL, ALL, 3), (PRESS, ALL, 2), (ALL, PRESS, 2), (PRESS, "commands/+/set in 1", 2)],
    ids=["same", "wider", "narrower", "overlapping"],
)
@in_loop
async def test_waiting_commands_outlast_the_session_and_the_filter(gateway, centre, has_ended, before, after, waiting):
    command(centre, "press/set", b"too early")
    await fetch(gateway, centre, before)
    command(centre, "press/set", b"taken")
    await fetch(gateway, centre, before)
    command(centre, "press/set", b"1", b"2")
    command(centre, "door/set", b"3")
    if has_ended:
        end_session(centre)
    centre.restart()
    gateway.restart()
    await fetch(gateway, centre, after)
    command(centre, "press/set", b"4")
    end_session(centre)
    bridge = await fetch(gateway, centre, after)
    assert stored(gateway) == [b"taken", *[b"1", b"2", b"3"][:waiting], b"4"]
    assert losses(bridge).keys() <= {"skipped"}
    assert list(bridge._bookmarks.of(centre.broker.core.generation)) == [after.split()[0]]


@pytest.mark.slow
@pytest.mark.parametrize("filter_of_copy", [ALL, "site8/# in 1"])
@in_loop
async def test_a_copy_takes_no_command_from_the_original(gateway, centre, tmp_path, filter_of_copy):
    await fetch(gateway, centre, ALL)
    copy = copy_of(gateway, tmp_path)
    for payload in (b"1", b"2"):
        command(centre, "a", payload)
        await fetch(copy, centre, filter_of_copy)
    command(centre, "a", b"3")
    assert losses(await fetch(gateway, centre, ALL)) == {}
    await fetch(copy, centre, filter_of_copy)
    assert stored(gateway) == [b"1", b"2", b"3"]
    assert stored(copy) == (stored(gateway) if filter_of_copy == ALL else [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry", "client_id", "expected"),
    [(ALL, "up-data", [b"waited", b"setting"]), (ALL, "another", [b"setting"]), (FRESH, "up-data", [])],
    ids=["same client id", "another client id", "max_age"],
)
@in_loop
async def test_a_replaced_gateway_gets_the_waiting_commands_of_its_client_id(
    gateway, centre, tmp_path, entry, client_id, expected
):
    await fetch(gateway, centre, entry)
    command(centre, "limit", b"setting", retain=True)
    command(centre, "a", b"taken")
    await fetch(gateway, centre, entry)
    command(centre, "a", b"waited")
    centre.advance(11)
    replacement = BrokerHarness(tmp_path)
    await fetch(replacement, centre, entry, client_id=client_id)
    assert stored(replacement) == expected


@pytest.mark.slow
@in_loop
async def test_the_own_session_is_kept(gateway, centre):
    await fetch(gateway, centre, ALL)
    for _ in range(5):  # starts without a link
        gateway.kill()
        (await new_bridge(gateway, topics=[ALL]))._connect_packet()
        gateway.advance(2)
    assert Fetching(gateway, await new_bridge(gateway, topics=[ALL]), centre).peer.has_session


@in_loop
async def test_a_restored_centre_gives_new_commands_old_offsets_and_none_is_skipped(gateway, centre, tmp_path):
    await fetch(gateway, centre, ALL)
    command(centre, "a", b"in the backup")
    restored = copy_of(centre, tmp_path)
    restored.broker.core.generations.begin()  # as a server does at each start
    centre.advance(3600)  # so the clock of the restored one is behind
    command(centre, "a", b"1", b"2", b"3")
    await fetch(gateway, centre, ALL)
    command(restored, "a", b"4", b"5")
    await fetch(gateway, restored, ALL)
    assert stored(gateway) == [b"in the backup", b"1", b"2", b"3", b"4", b"5"]


@in_loop
async def test_commands_that_are_deleted_without_a_session_are_counted_once(gateway, centre):
    await fetch(gateway, centre, ALL, PRESS)
    end_session(centre)
    command(centre, "press/a", b"1", b"2", b"3")
    delete_everything(centre)
    for _ in range(2):
        assert losses(await fetch(gateway, centre, ALL, PRESS)) == {"lost": 3}
        end_session(centre)


@pytest.mark.slow
@pytest.mark.parametrize("centre", ["per topic"], indirect=True)
@pytest.mark.parametrize("waiting", [0, 2])
@in_loop
async def test_commands_in_logs_that_are_removed_are_counted(gateway, centre, waiting):
    await fetch(gateway, centre, ALL)
    command(centre, "known", b"taken")
    await fetch(gateway, centre, ALL)
    end_session(centre)
    publish(centre, "reading", b"1")
    for topic in ("known", "new"):
        command(centre, topic, *[b"1"] * waiting)
    remove_topic_logs(centre)
    centre.restart()
    for _ in range(2):
        assert losses(await fetch(gateway, centre, ALL)) == ({"lost": 2 * waiting} if waiting else {})
        end_session(centre)


@pytest.mark.parametrize("centre", ["per topic"], indirect=True)
@in_loop
async def test_a_bookmark_from_before_the_remembered_removals_shows_a_loss(gateway, centre, monkeypatch):
    monkeypatch.setattr(removed_logs, "MAX_REMOVED", 1)
    await fetch(gateway, centre, ALL)
    end_session(centre)
    for topic in "ab":
        command(centre, topic, b"1")
    remove_topic_logs(centre)
    centre.restart()
    assert losses(await fetch(gateway, centre, ALL)) == {"lost": 1, "sessions_lost": 1}


@pytest.mark.slow
@pytest.mark.parametrize("has_ended", [False, True], ids=["session", "no session"])
@pytest.mark.parametrize("after", [PRESS, ALL], ids=["same", "wider"])
@in_loop
async def test_retained_commands_come_only_for_new_topics(gateway, centre, after, has_ended):
    command(centre, "press/set", b"start", retain=True)
    command(centre, "door/set", b"open", retain=True)
    await fetch(gateway, centre, PRESS)
    publish(gateway, "commands/press/set", b"", retain=True)
    if has_ended:
        end_session(centre)
    await fetch(gateway, centre, after)
    assert stored(gateway) == [b"start", b"", *[b"open"] * (after == ALL)]


@in_loop
async def test_a_bookmark_from_before_the_retained_commands_brings_them(gateway, centre):
    command(centre, "a", b"1", retain=True)
    connection = Fetching(gateway, await new_bridge(gateway, topics=[ALL]), centre)
    connection.inbound.publish = lambda _: setattr(connection.inbound, "stopped", "the link ends after the SUBACK")
    await connection.begin()
    connection.end()
    end_session(centre)
    await fetch(gateway, centre, ALL)
    assert stored(gateway) == [b"1"]


@pytest.mark.slow
@pytest.mark.parametrize("user", ["first", "second"])
def test_a_bookmark_serves_only_the_owner_of_its_session(centre, user):
    def subscribe(owner, *properties):
        client = centre.connect5(
            f"{owner} {len(properties)}", user_property=[("bridge", "2"), ("bridge", "3"), ("bridge-visit", "1")]
        )
        session = centre.broker.sessions[f"{owner} {len(properties)}"]
        session.owner = owner
        client.send(packets5.subscribe(1, ("commands/#", 1), user_property=list(properties)))
        data = b"".join(packets.packet(*one) for one in client.take())
        return list(ClientProtocol(V5).receive_data(data))

    bookmark = subscribe("first")[0].properties.first_user_property(BOOKMARK)
    command(centre, "a", b"1")
    suback, *messages = subscribe(user, (BOOKMARK, bookmark))
    assert (len(messages), suback.properties.first_user_property(REFUSED)) == (
        (1, None) if user == "first" else (0, "1")
    )


@pytest.mark.parametrize("on_refused", ["skip", "stop"])
@in_loop
async def test_a_refused_command_that_cannot_wait_at_the_centre_is_a_dead_letter(gateway, centre, on_refused):
    settings = {"on_refused": "stop"} if on_refused == "stop" else {}
    bridge = await new_bridge(gateway, topics=['commands/# in 0 $SYS/ ""'], clean_session=True, **settings)
    connection = Fetching(gateway, bridge, centre)
    await connection.begin()
    command(centre, "a", b"1", b"2")
    await connection.flow()
    assert losses(bridge) == {"skipped": 2, "set_aside": 2}


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("centre", LAYOUTS, indirect=True)
@pytest.mark.parametrize("has_ended", [False, True], ids=["session", "no session"])
@pytest.mark.parametrize(("published", "entry"), [(0, 1), (1, 0), (0, 0), (1, 1)])
@in_loop
async def test_commands_on_a_dead_link_come_again_with_their_qos(gateway, centre, has_ended, published, entry):
    line, own = f"commands/# in {entry}", ("highway-qos", "0")
    dead = Fetching(gateway, await new_bridge(gateway, topics=[line]), centre)
    await dead.begin()
    publish(centre, "commands/press/a", b"1", b"2", qos=published, packet_id=1, user_property=[own])
    dead.end()
    if has_ended:
        end_session(centre)
    centre.restart()
    assert losses(await fetch(gateway, centre, line)) == {}
    reader = gateway.connect5("reader")
    reader.subscribe(("$replay/earliest/#", 1))
    received = reader.messages()
    assert [(one.payload, one.qos) for one in received] == [
        (b"1", min(published, entry)),
        (b"2", min(published, entry)),
    ]
    assert [name for _, (name, _) in received[0].properties] == ["highway-qos", "hops", "original-time"]


@pytest.mark.parametrize("qos", [0, 1])
@in_loop
async def test_a_retained_command_on_a_dead_link_comes_again_with_its_qos(gateway, centre, qos):
    publish(centre, "commands/a", b"1", qos=qos, packet_id=1, retain=True)
    dead = Fetching(gateway, await new_bridge(gateway, topics=[ALL]), centre)
    dead.inbound.publish = lambda _: None
    await dead.begin()
    dead.end()
    await fetch(gateway, centre, ALL)
    assert (stored(gateway), gateway.broker.core.retained[b"commands/a"].qos) == ([b"1"], qos)


@in_loop
async def test_commands_with_qos_0_on_a_dead_link_count_as_lost_if_they_are_deleted(gateway, centre):
    dead = Fetching(gateway, await new_bridge(gateway, topics=[ALL]), centre)
    await dead.begin()
    publish(centre, "commands/a", b"1", b"2")
    dead.end()
    delete_everything(centre)
    assert losses(await fetch(gateway, centre, ALL)) == {"lost": 2}


@in_loop
async def test_with_a_clean_session_the_commands_of_an_outage_never_come(gateway, centre):
    dead = Fetching(gateway, await new_bridge(gateway, topics=[ALL], clean_session=True), centre)
    await dead.begin()
    publish(centre, "commands/a", b"on the link")
    dead.end()
    command(centre, "a", b"later")
    assert (losses(await fetch(gateway, centre, ALL, clean_session=True)), stored(gateway)) == ({}, [])


@in_loop
async def test_a_backup_of_a_connected_gateway_gets_the_commands_since(gateway, centre, tmp_path):
    connection = Fetching(gateway, await new_bridge(gateway, topics=[ALL]), centre)
    await connection.begin()
    command(centre, "a", b"1")
    await connection.flow()
    gateway.advance(2)
    backup = shutil.copytree(gateway.directory, tmp_path / "backup")
    command(centre, "a", b"2")
    await connection.flow()
    connection.end()
    restored = BrokerHarness(backup, clock=gateway.clock)
    await fetch(restored, centre, ALL)
    assert stored(restored) == [b"1", b"2"]


@in_loop
async def test_a_stream_of_commands_gets_few_bookmarks(gateway, centre, monkeypatch):
    bridge = await new_bridge(gateway, topics=[ALL])
    connection, bookmarks = Fetching(gateway, bridge, centre), []
    await connection.begin()
    monkeypatch.setattr(bridge._bookmarks, "set", lambda *bookmark: bookmarks.append(bookmark))
    for _ in range(2 * QUICK_RENEWALS):
        command(centre, "a", b"1")
        await connection.flow()
    assert len(bookmarks) == QUICK_RENEWALS


@in_loop
async def test_a_bookmark_is_stored_only_after_the_commands_before_it(gateway, centre):
    bridge = await new_bridge(gateway, topics=[ALL])
    connection = Fetching(gateway, bridge, centre)
    await connection.begin()
    connection.inbound.client.publish = lambda *_: None  # the disk never answers
    command(centre, "a", b"1")
    await connection.flow()
    connection.end()
    end_session(centre)
    await fetch(gateway, centre, ALL)
    assert stored(gateway) == [b"1"]


@in_loop
async def test_a_changed_bookmark_gives_no_history_and_the_loss_is_shown(gateway, centre):
    command(centre, "a", b"secret")
    bookmarks, name = (await fetch(gateway, centre, ALL))._bookmarks, centre.broker.core.generation
    forged = bookmarks.of(name)["commands/#"].replace(":1}", ":0}")
    assert forged != bookmarks.of(name)["commands/#"]
    bookmarks.set(name, "commands/#", forged)
    end_session(centre)
    bridge = await fetch(gateway, centre, ALL)
    assert (stored(gateway), losses(bridge)) == ([], {"sessions_lost": 1})


@in_loop
async def test_a_bookmark_gives_no_history_of_another_filter(gateway, centre):
    bookmarks = (await fetch(gateway, centre, PRESS))._bookmarks.of(centre.broker.core.generation)
    command(centre, "door", b"secret")
    other = centre.connect5("other", user_property=[("bridge", "2"), ("bridge", "3"), ("bridge-visit", "1")])
    other.subscribe(("#", 1), user_property=[(BOOKMARK, bookmarks["commands/press/#"])])
    assert other.messages() == []


@in_loop
async def test_a_lost_session_of_a_broker_without_bookmarks_is_shown_until_the_operator_has_seen_it(gateway, centre):
    for _ in range(2):
        end_session(centre)
        connection = Fetching(gateway, await new_bridge(gateway, topics=[ALL]), centre, highway="", clock_ms=None)
        await connection.begin()
        connection.end()
    gateway.restart()
    bridge = await new_bridge(gateway, topics=[ALL])
    assert bridge.status()["error"].startswith("the other broker has lost the session")
    await settled(gateway, bridge.retry())
    assert (bridge.status()["error"], losses(bridge)) == (None, {"sessions_lost": 1})


@pytest.mark.slow
@pytest.mark.parametrize("gateway_ahead_s", [0, 86_400])
@in_loop
async def test_max_age_counts_the_time_at_the_centre_and_on_the_link(gateway, centre, gateway_ahead_s):
    gateway.advance(gateway_ahead_s)
    command(centre, "setting", b"old and retained", retain=True)
    centre.advance(11)
    await fetch(gateway, centre, FRESH)
    command(centre, "a", b"waited")
    centre.advance(6)
    command(centre, "a", b"fresh")
    centre.advance(6)
    bridge = await new_bridge(gateway, topics=[FRESH])
    connection = Fetching(gateway, bridge, centre)
    await connection.begin()
    command(centre, "a", b"on the link")
    centre.advance(11)
    gateway.advance(11)
    command(centre, "a", b"new")
    await connection.flow()
    assert (stored(gateway), losses(bridge)) == ([b"fresh", b"new"], {"expired": 3})


@pytest.mark.slow
@pytest.mark.parametrize("follows_suback", [False, True])
@in_loop
async def test_an_expiry_interval_runs_while_a_command_is_on_the_link(gateway, centre, follows_suback):
    bridge = await new_bridge(gateway, topics=[ALL])
    connection = Fetching(gateway, bridge, centre)
    await connection.begin()
    if follows_suback:  # it waits on the link too, so the clock in it is old
        bridge._subscriptions._subscribe(connection, "commands/#")
        connection._client.send(connection._unwritten.pop())
    command(centre, "door", b"late", message_expiry_interval=10)
    command(centre, "door", b"in time", message_expiry_interval=100)
    centre.advance(30.5)
    gateway.advance(30.5)
    await connection.flow()
    assert (stored(gateway), losses(bridge)) == ([b"in time"], {"expired": 1})
    gateway.advance(71)
    assert stored(gateway) == []


async def refuse(gateway, centre, *payloads, topics=ALL, **settings):
    """Let a gateway get commands, of which it refuses those above 1000 bytes. Then restart it without that limit."""
    usual, gateway.settings = gateway.settings, replace(gateway.settings, max_packet_bytes=1000)
    gateway.restart()
    await fetch(gateway, centre, topics)
    command(centre, "a", *payloads, **settings)
    bridge = await fetch(gateway, centre, topics)
    await settled(gateway, bridge.retry())  # they are refused again
    gateway.settings = usual
    gateway.kill()
    return await new_bridge(gateway, topics=[topics])


@in_loop
async def test_a_refused_command_that_no_filter_matches_stays_until_its_filter_returns(gateway, centre):
    await refuse(gateway, centre, bytes(2000))
    narrower = await new_bridge(gateway, topics=[PRESS])
    await settled(gateway, narrower.retry())
    assert (stored(gateway), narrower.status()["set_aside"]) == ([], 1)
    bridge = await new_bridge(gateway, topics=[ALL])
    await settled(gateway, bridge.retry())
    assert (len(stored(gateway)), bridge.status()["set_aside"]) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("later", [1, 30], ids=["remembered", "sequence forgotten"])
@in_loop
async def test_a_refused_command_is_a_dead_letter_until_the_operator_retries(gateway, centre, later):
    await fetch(gateway, centre, ALL)
    bridge = await refuse(gateway, centre, bytes(2000), b"small", retain=True)
    (shown,) = bridge.status()["set_aside_incoming"]
    assert shown == {"topic": "commands/a", "bytes": 2000, "reason": "the message exceeds limits.max_packet"}
    for _ in range(later):
        publish(centre, "readings", *[b""] * 200)
        command(centre, "a", b"small")
    bridge = await fetch(gateway, centre, ALL)
    assert [await settled(gateway, bridge.retry()) for _ in range(2)] == [1, 0]
    assert stored(gateway) == [b"small"] * (later + 1) + [bytes(2000)]
    assert (gateway.broker.core.retained[b"commands/a"].payload, losses(bridge)) == (b"small", {"skipped": 1})


@in_loop
async def test_a_command_that_has_become_too_old_is_not_retried(gateway, centre):
    bridge = await refuse(gateway, centre, bytes(2000), topics=FRESH)
    gateway.advance(11)
    await settled(gateway, bridge.retry())
    assert (stored(gateway), losses(bridge)) == ([], {"skipped": 1, "expired": 1})


@in_loop
async def test_refused_commands_beyond_the_limit_are_counted_as_lost(gateway, centre, monkeypatch):
    monkeypatch.setattr(dead_letters, "MAX_BYTES", 5000)
    bridge = await refuse(gateway, centre, bytes(2000), bytes(2001), bytes(2002), bytes(6000))
    assert losses(bridge) == {"skipped": 4, "set_aside": 2, "lost": 2}


@in_loop
async def test_with_on_refused_stop_a_refused_command_and_the_later_ones_wait_at_the_centre(gateway, centre):
    await fetch(gateway, centre, ALL)
    command(centre, "a", bytes(2000), b"later")
    usual, gateway.settings = gateway.settings, replace(gateway.settings, max_packet_bytes=1000)
    gateway.restart()
    connection = Fetching(gateway, await new_bridge(gateway, topics=[ALL], on_refused="stop"), centre)
    await connection.begin()
    assert "exceeds limits.max_packet" in connection.inbound.stopped
    connection.end()
    gateway.settings = usual
    gateway.restart()
    await fetch(gateway, centre, ALL)
    assert stored(gateway) == [bytes(2000), b"later"]


@pytest.mark.parametrize(
    ("settings", "warned"),
    [
        ("topics: [a in 1], live_first: true, rate_limit: 1KiB/s, start: earliest", 3),
        ("topics: [a both 1], live_first: true, rate_limit: 1KiB/s, start: earliest", 0),
        ("topics: [a both 1], start: latest", 1),
        ("topics: [{direction: in, from: a, max_age: 1s}], protocol: 3.1.1", 1),
        ("topics: [{direction: in, from: a, max_age: 1s}]", 0),
    ],
)
def test_a_key_without_effect_in_a_direction_gets_a_warning(tmp_path, settings, warned):
    file = tmp_path / "highway.yaml"
    file.write_text(f"bridges:\n  up: {{addresses: ['centre:1'], {settings}}}\n")
    assert sum("has no effect" in str(warning) for warning in Source(file).load().warnings) == warned


@in_loop
async def test_a_centre_in_doubt_tells_the_older_age_of_a_command(gateway, centre):
    await fetch(gateway, centre, FRESH)
    command(centre, "door", b"friday")
    centre.restart()
    centre.clock.step(63 * 3600)
    centre.restart()
    assert centre.storage.time.doubt
    command(centre, "door", b"monday")
    bridge = await fetch(gateway, centre, FRESH)
    assert (stored(gateway), bridge.counters.expired) == ([b"monday"], 1)


@pytest.mark.slow
@pytest.mark.parametrize("gateway_ahead_s", [0, 86400])
@in_loop
async def test_expires_after_at_the_gateway_counts_the_time_at_the_centre(gateway, centre, gateway_ahead_s):
    gateway.advance(gateway_ahead_s)
    gateway.change_entries("other", expires_after_s=10)
    await fetch(gateway, centre, ALL)
    for payload in b"stale", b"waited":
        command(centre, "a", payload)
        centre.advance(6)
    command(centre, "a", b"new")
    await fetch(gateway, centre, ALL)
    assert stored(gateway) == [b"waited", b"new"]
    gateway.advance(5)
    assert stored(gateway) == [b"new"]
    assert gateway.storage.logs["other"].log_end_offset == 3, "the records stay"


@in_loop
async def test_an_expired_retained_command_does_not_return_with_a_new_session(gateway, centre):
    gateway.change_entries("other", expires_after_s=10)
    command(centre, "a", b"open", retain=True)
    await fetch(gateway, centre, ALL)
    assert stored(gateway) == [b"open"]
    gateway.advance(11)
    end_session(centre)
    await fetch(gateway, centre, ALL)
    assert stored(gateway) == []


@pytest.mark.slow
@pytest.mark.parametrize(("waited_s", "delivered"), [(5, 1), (11, 0)])
@in_loop
async def test_expires_after_counts_the_time_as_a_dead_letter(gateway, centre, waited_s, delivered):
    gateway.change_entries("other", expires_after_s=10)
    bridge = await refuse(gateway, centre, bytes(2000))
    gateway.advance(waited_s)
    await settled(gateway, bridge.retry())
    assert len(stored(gateway)) == delivered


@pytest.mark.slow
@in_loop
async def test_devices_that_are_online_get_no_command_that_expired_at_the_centre(gateway, centre):
    gateway.change_entries("other", expires_after_s=10)
    await fetch(gateway, centre, ALL)
    valves = [gateway.connect(f"valve-{number}").send(packets.subscribe(1, ("commands/a", 0))) for number in range(5)]
    command(centre, "a", *[b"stale"] * 10)
    centre.advance(11)
    command(centre, "a", b"new")
    await fetch(gateway, centre, ALL)
    assert [valve.payloads() for valve in valves] == [[b"new"]] * 5
