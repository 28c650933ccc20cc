"""The claims of stored users in a cluster."""

import asyncio
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from unittest.mock import AsyncMock, Mock

import pytest

from highway.server.http.problems import Problem
from highway.server.http.routes import user_changes
from tests.harness import packets
from tests.harness.access import ask_users
from tests.harness.claim_ledger import ClaimLedger
from tests.harness.customers import ENTRY, auth_in, change, claims_of, create, sell
from tests.harness.depth import seeds
from tests.harness.timing import PATIENCE_S


@pytest.mark.parametrize("seed", seeds(2))
def test_apps_get_all_readings_of_their_devices_and_no_others_at_any_node(new_node, tmp_path, seed):
    auth = auth_in(tmp_path, acl_wide_subscriptions="filter" if seed % 2 else "refuse")
    nodes = [new_node(auth=auth, topics=[ENTRY]).start() for _ in range(2)]
    ClaimLedger(nodes, auth, seed).run(steps=250, kills=1)


def test_the_largest_claims_of_many_users_fit_into_the_servers_messages(new_node, tmp_path):
    one, two = (new_node(auth=auth_in(tmp_path)).start() for _ in range(2))
    names = [f"{number:0256}" for number in range(100)]
    devices = [f"{number:013}" for number in range(500)]
    create(one, **dict.fromkeys(names, "first"))
    change(one, *({"name": name, "claims": {"devices": devices}} for name in names))
    assert claims_of(two, names[-1]) == {"devices": devices}
    assert ask_users(one, "DELETE users", names[1:-1]).status == 200
    owners = ask_users(two, "GET users", claim="devices", value=devices[-1]).json()
    assert [user["name"] for user in owners] == [names[0], names[-1]]


@pytest.mark.sampled
@pytest.mark.parametrize("is_taken_over", [False, True])
def test_a_frozen_node_sends_the_former_owner_nothing_that_follows_a_sale(new_node, tmp_path, is_taken_over):
    one, two = (new_node(auth=auth_in(tmp_path), topics=[ENTRY]).start() for _ in range(2))
    logins = create(one, anna="pump", ben="fan", plant="none")
    with one.client("plant", **logins["plant"]) as plant, two.client("anna", **logins["anna"]) as anna:
        anna.subscribe(("d/pump/#", 1))
        two.process.send_signal(signal.SIGSTOP)
        with ThreadPoolExecutor(1) as pool:
            sale = pool.submit(sell, one, "pump", "anna", "ben")
            if not wait([sale], timeout=PATIENCE_S if is_taken_over else 3).done:
                two.process.send_signal(signal.SIGCONT)
            sale.result()
        plant.publish("d/pump/1", b"of ben")
        two.process.send_signal(signal.SIGCONT)
        if not is_taken_over:
            change(one, {"name": "ben", "add": {"devices": "lamp"}})  # returns once the other node has caught up
            anna.send(packets.PINGREQ)
        assert anna.read_packet() in (None, (0xD0, b""))  # on a busy machine, even a short pause closes connections


def test_a_change_that_a_silent_node_may_lack_is_not_reported_as_done(monkeypatch):
    async def change_users():
        async with user_changes._among_nodes(cluster, asyncio.Lock()):
            pass

    monkeypatch.setattr(user_changes, "_CONFIRM_S", 0)
    cluster = Mock(try_lock=AsyncMock(return_value=True), unlock=AsyncMock())
    with pytest.raises(Problem) as raised:
        asyncio.run(change_users())
    assert raised.value.status == 503
    cluster.unlock.assert_awaited_once()


def test_new_secrets_are_answered_before_a_dead_node_is_taken_over(new_node, tmp_path):
    one, two = (new_node(auth=auth_in(tmp_path), topics=[ENTRY]).start() for _ in range(2))
    two.kill()
    login = create(one, anna="pump")["anna"]
    assert ask_users(one, "POST users/rotate", ["anna"]).json()[0]["secret"] != login["password"]
    assert "taking over from another node" not in "".join(one.stderr)
    with one.client("anna", **login) as anna:
        anna.subscribe(("d/pump/#", 1))
