"""What clients make the broker hold has a bound for all of them together, and a user can't take the capacity of others.

The sizes here are those of the broker's real state, not its own estimates.
"""

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from highway.broker import client_caches, devices
from highway.broker.access.authentication import Answer, Identity, Login
from highway.broker.access.authorisation import AclRule, Permission, Permissions
from highway.broker.message import Message
from highway.broker.operations import administration
from highway.storage import Durability
from tests.broker.bundles import bundle_of
from tests.broker.harness import BrokerHarness, FakeClient5
from tests.broker.permissions import TopicAuthoriser
from tests.harness import packets5
from tests.harness.authenticator import EveryoneAuthenticator
from tests.harness.depth import seeds

LIMIT = 1024 * 1024
USUAL = 64 * 1024
QUOTA_EXCEEDED = 0x97
LASTING: dict[str, Any] = {"clean_start": False, "session_expiry_interval": 1000}


class CheckedNames(EveryoneAuthenticator):
    def authenticate(self, login: Login, done: Callable[[Answer], None]) -> None:
        done(Identity(login.username, login.username))


def broker(directory: Path, **settings: Any) -> BrokerHarness:
    harness = BrokerHarness(directory, max_held_bytes=LIMIT, **settings)
    harness.broker.admission.use_authenticator(CheckedNames())
    return harness


def stored_bytes(harness: BrokerHarness, prefix: bytes) -> int:
    return sum(len(key) + len(value) for key, value in harness.storage.meta.items(prefix))


def will(size: int, delay_s: int = 10**8) -> dict[str, Any]:
    return {"will": ("gone", bytes(size), 0, False), "will_properties": {"will_delay_interval": delay_s}}


# Each way takes capacity under a new client id, and returns the bytes that the broker has granted.


def waiting_will(harness: BrokerHarness, client_id: str, user: str, size: int) -> int:
    harness.connect5(client_id, username=user, **will(size // 2)).drop()
    return stored_bytes(harness, b"w/" + client_id.encode())


def session_will(harness: BrokerHarness, client_id: str, user: str, size: int) -> int:
    harness.connect5(client_id, username=user, **will(size // 2), **LASTING).drop()
    return stored_bytes(harness, b"w/" + client_id.encode())


def filters(harness: BrokerHarness, client_id: str, user: str, size: int) -> int:
    client = harness.connect5(client_id, username=user, **LASTING)
    prefixes = ("", "$share/g/", "$replay/latest/")
    client.subscribe(*((f"{prefix}{client_id}/{'x' * (size // 12)}/{len(prefix)}", 1) for prefix in prefixes))
    client.drop()
    return stored_bytes(harness, b"u/" + client_id.encode())


def aliases(harness: BrokerHarness, client_id: str, user: str, size: int) -> int:
    client = harness.connect5(client_id, username=user)
    client.send(b"".join(packets5.publish(str(alias) * (size // 2), b"", topic_alias=alias) for alias in (1, 2)))
    return 0 if client.link.closed else size


def unreleased(harness: BrokerHarness, client_id: str, user: str, size: int) -> int:
    client = harness.connect5(client_id, username=user, **LASTING)
    client.send(b"".join(packets5.publish("t", b"", qos=2, packet_id=number) for number in range(1, size // 200)))
    client.drop()
    return len(harness.broker.sessions[client_id].received) * 200


def copies(harness: BrokerHarness, client_id: str, user: str, size: int) -> int:
    client = harness.connect5(client_id, username=user, **LASTING)
    client.send(packets5.publish("large", bytes(size), retain=True, qos=1, packet_id=1))
    client.subscribe(("large", 1))
    client.drop()
    return stored_bytes(harness, b"o/" + client_id.encode())


WAYS = (waiting_will, session_will, filters, aliases, unreleased, copies)


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)
def test_one_user_gets_a_share_and_others_still_find_capacity(tmp_path: Path, way: Callable[..., int]) -> None:
    harness, size = broker(tmp_path), 120_000
    granted = [way(harness, f"rude-{number:02}", "rude", size) for number in range(20)]
    assert granted[0] >= size // 2
    assert granted[-1] < size // 2
    assert harness.broker.core.counters.limited["max_held_bytes"]
    assert way(harness, "good", "good", size) >= size // 2
    assert way(harness, "small", "rude", 1200) > 0 or way is waiting_will  # the usual size needs no capacity


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4))
def test_all_ways_together_stay_within_the_bound_and_leave_nothing(tmp_path: Path, seed: int) -> None:
    rng, harness = random.Random(seed), broker(tmp_path)
    excess = 0
    for number in range(80):
        way, size = rng.choice(WAYS), rng.randrange(90_000, 125_000)
        usual = {waiting_will: 0, session_will: 2200, aliases: 5120}.get(way, USUAL)
        excess += max(0, way(harness, f"c{number:02}", rng.choice("abc"), size) - usual)
    assert LIMIT // 4 < excess <= LIMIT
    if seed % 2:
        harness.restart()
        assert harness.broker.core.memory_budget.total >= stored_bytes(harness, b"w/") > 0
    for client in list(harness.broker.clients.values()):
        client.connection_lost()
    for client_id in list(harness.broker.sessions):
        administration.drop_session(harness.broker, client_id)
    harness.advance(91 * 86_400)
    assert (harness.broker.core.memory_budget, harness.broker.core.memory_budget.total) == ({}, 0)


def test_capacity_comes_back_with_unsubscribe_pubrel_and_disconnect(tmp_path: Path) -> None:
    harness = broker(tmp_path)
    memory_budget, client = harness.broker.core.memory_budget, harness.connect5("c", **will(9000), **LASTING)
    names = [f"{prefix}{number}" for prefix in ("", "$share/g/", "$replay/latest/") for number in range(20)]
    client.subscribe(*((name, 1) for name in names))
    client.send(b"".join(packets5.publish("t", b"", qos=2, packet_id=number) for number in range(1, 400)))
    assert len(memory_budget) == 3
    client.unsubscribe(*names)
    client.send(b"".join(packets5.ack(0x62, number) for number in range(1, 400)) + b"\xe0\0")
    assert not memory_budget


def test_a_retained_message_without_capacity_for_its_copy_comes_with_qos_0(tmp_path: Path) -> None:
    harness = broker(tmp_path)
    harness.connect5("p").send(packets5.publish("large", bytes(250_000), retain=True, qos=1, packet_id=1))
    first, second = (harness.connect5(name, **LASTING) for name in "ab")
    for client in (first, second):
        client.subscribe(("large", 1))
    assert [(message.qos, len(message.payload)) for message in second.drain()] == [(0, 250_000)]
    assert [message.qos for message in first.drain()] == [1]
    second.subscribe(("large", 1))
    assert [message.qos for message in second.drain()] == [1]


def test_the_positions_of_groups_count(tmp_path: Path) -> None:
    harness = broker(tmp_path, entries=((b"#", "own", Durability.FAST),), per_topic={"own": 100})
    harness.connect5("p").send(b"".join(packets5.publish(f"t/{number}", b"") for number in range(100)))
    codes = harness.connect5("c").subscribe(*((f"$share/{number}/#", 0) for number in range(20)))
    assert (codes[0], codes[-1]) == (0, QUOTA_EXCEEDED)


def test_wills_without_a_session_have_the_limits_of_sessions(tmp_path: Path) -> None:
    harness = broker(tmp_path, max_sessions=3, session_expiry_ms=60_000)
    watcher = harness.connect5("watcher")
    watcher.subscribe(("gone", 0))
    for number in range(5):
        harness.connect5(f"c{number}", **will(1)).drop()
    assert len(watcher.messages()) == 2
    harness.advance(60)
    assert len(watcher.messages()) == 3


def test_deep_names_count_for_the_bytes_of_retained_messages(tmp_path: Path) -> None:
    harness = broker(tmp_path, max_retained_bytes=100_000)
    names = [f"{number}{'/' * 199}" for number in range(20)]
    harness.connect5("p").send(b"".join(packets5.publish(name, b"1", retain=True) for name in names))
    assert sum(name.encode() in harness.broker.core.retained for name in names) == 2


def test_many_filters_and_long_bundles_take_several_turns(tmp_path: Path) -> None:
    harness = broker(tmp_path)
    subscriber, gateway = harness.connect5("c"), harness.connect5("gateway", username="gateway")
    subscriber.feed(packets5.subscribe(1, *((str(number), 0) for number in range(101))))
    gateway.feed(bundle_of([b"1"] * 1000, topics=[b"t/%d" % (number // 2) for number in range(1000)]))
    log, router = harness.storage.logs["other"], harness.broker.router
    assert (router.subscriptions, log.log_end_offset) == (100, 200)
    harness.advance(1)
    assert (router.subscriptions, log.log_end_offset, len(gateway.acks())) == (101, 1000, 1)


def cached_names(client: FakeClient5) -> int:
    recipient = client.client.recipient
    assert recipient is not None
    assert recipient.permissions is not None
    subscriptions = recipient.session.subscriptions
    caches: list[Any] = [*recipient.permissions._known.values(), subscriptions.ordinary.online.options_by_topic]  # type: ignore[union-attr]
    caches += [member.group.matches for member in subscriptions.groups.values()]  # type: ignore[attr-defined]
    return sum(map(len, caches))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2))
def test_the_caches_of_all_clients_have_one_bound(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(client_caches, "MAX_CACHED_BYTES", 100_000)
    rule = AclRule(
        allow=True, permissions=frozenset({Permission.PUBLISH, Permission.SUBSCRIBE}), topic_filter=b"d/%c/#"
    )
    rng, harness = random.Random(seed), broker(tmp_path, acl=(rule,))
    clients = [harness.connect5(str(number)) for number in range(12)]
    for number, client in enumerate(clients):
        client.subscribe((f"d/{number}/#", 0), (f"$share/g/d/{number}/#", 0))
        count = rng.randrange(100, 200)
        client.send(b"".join(packets5.publish(f"d/{number}/{one:0100}", b"1") for one in range(count)))
        client.send(packets5.publish("d/other/x", b"1"))
        assert len(client.messages()) == 2 * count
        assert 0 < sum(map(cached_names, clients)) <= 100_000 // 200 + len(clients) * 6 * client_caches.USUAL_ENTRIES


def test_a_decision_that_left_the_cache_is_asked_for_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    harness, authoriser = broker(tmp_path), TopicAuthoriser()
    client, permissions = harness.connect5("c"), Permissions(None, authoriser)
    assert client.client.recipient is not None
    client.client.recipient.permissions = permissions
    client.send(packets5.subscribe(1, *((f"t/{number}", 0) for number in range(101))))
    while authoriser.waiting:
        authoriser.waiting.pop()(True)
    permissions._known.clear()  # the last filter waits for the next turn
    harness.settle()
    authoriser.answer(harness)
    assert packets5.parse_suback(*client.take()[0])[1] == [0] * 101


def test_bundles_that_wait_for_the_list_of_devices_have_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("highway.broker.bundled_topics.MAX_BUNDLED_BYTES", 100_000)
    known, begun = devices.Devices(), []
    for part in range(50):
        known.bundles.add([b"%d/%d" % (part, number) for number in range(100)], [b""] * 100, "gateway", 1)
        begun.append(taking := known.bundles.take())
        if (first := next(taking, None)) is not None:
            known.note_dated(*first)
    waiting = [found for taking in begun for found in taking]
    assert len(waiting) <= 600
    assert len(waiting) + len(known.topics) == 5000
    assert known.bundles.waiting_bytes == 0


def test_the_list_of_devices_keeps_no_dropped_routes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("highway.broker.logs.router.MAX_ROUTE_BYTES", 50_000)
    harness = broker(tmp_path)
    harness.connect5("c").send(b"".join(packets5.publish(f"{number:05000}", b"1") * 2 for number in range(100)))
    assert 0 < len(harness.broker.core.devices.just_noted) <= 11


@pytest.mark.slow
@pytest.mark.parametrize("way", ["bundle", "alias"])
def test_nothing_is_expanded_while_storage_is_behind(tmp_path: Path, way: str) -> None:
    harness, name = broker(tmp_path), "t" * 60_000
    clients = [harness.connect5(str(number), username=str(number)) for number in range(10)]
    for number, client in enumerate(clients):
        with_alias = packets5.publish(name, b"", topic_alias=1) + packets5.publish("", b"", topic_alias=1) * 19
        bundles = b"".join(bundle_of([bytes(60_000)], 20 * number + part) for part in range(20))
        client.feed(bundles if way == "bundle" else with_alias)
    log = harness.storage.logs["other"]
    assert 0 < log.log_end_offset * 60_000 <= harness.storage_settings.memory_budget + 120_000
    for _ in range(10):
        harness.advance(1)
    assert log.log_end_offset == 200


def test_the_copies_of_retained_messages_count_with_their_stored_form(tmp_path: Path) -> None:
    harness = broker(tmp_path)
    publisher = harness.connect5("p")
    for number in range(10):
        publisher.send(packets5.publish("large", bytes([number]) * 200_000, retain=True, qos=1, packet_id=1))
        client = harness.connect5(f"c{number}", **LASTING)
        client.subscribe(("large", 1))
        client.drop()
    copies = [where for one in harness.broker.sessions.values() for _, (_, where, _) in one.inflight]
    in_memory = sum(len(copy.payload) for copy in copies if isinstance(copy, Message))
    assert 0 < in_memory + stored_bytes(harness, b"o/") <= LIMIT // 2 + len(copies) * 2 * USUAL
