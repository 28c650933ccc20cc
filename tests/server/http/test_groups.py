"""`/api/v1/groups` and the metrics of groups on one broker. tests/jetstream/test_group_routes.py covers a cluster."""

import asyncio
from functools import partial

import pytest

from highway.broker.operations import groups as operations
from highway.errors import StorageError
from highway.server import group_lookups
from highway.server.group_lookups import GroupLookups
from highway.server.http.routes.metrics import MAX_GROUP_BYTES, MAX_UNNAMED_GROUPS
from tests.broker import workers
from tests.broker.harness import BrokerHarness
from tests.harness import packets5
from tests.harness.broker_process import BrokerProcess
from tests.harness.http import ask, request
from tests.harness.jobs import GROUP, SITE, change, crash, metrics_of, offsets, publish_jobs, scrape, shown, worker
from tests.harness.raw_client import PUBACK
from tests.harness.raw_client5 import RawClient5

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    with BrokerProcess(tmp_path, **SITE) as running:
        yield running


def test_a_group_is_listed_and_shown_by_either_name(site):
    with worker(site, "spy", "$share/audit/jobs/+") as spy:
        publish_jobs(site, 12)
        spy.messages(12)
        listed = [(one["group"], one["named"], one["waiting"], one["unacknowledged"]) for one in ask(site, "groups")]
        assert listed == [(GROUP, True, 12, 0), ("$share/audit/jobs/+", False, 0, 12)]
        assert [one["name"] for one in ask(site, "groups?limit=1")] == ["workers"]
        assert shown(site, "audit")["clients"] == [
            {"client": "spy", "online": True, "unacknowledged": 12, "standing_by": False}
        ]
    assert offsets(shown(site, "workers")["next"]) == offsets(shown(site, GROUP)["next"]) == list(range(10))


def test_skip_drops_the_stuck_job_and_seek_brings_it_back(site):
    publish_jobs(site, 3)
    crash(site, 3)
    assert [(one["offset"], one["connections"]) for one in shown(site)["stuck"]] == [(0, 3)]
    skipped = change(site, "skip", "workers").json()
    assert (skipped["group"], skipped["topic"], skipped["offset"]) == (GROUP, "jobs/print", 0)
    assert change(site, "skip?offset=2&log=jobs").status == 200
    found = shown(site)
    assert (found["stuck"], offsets(found["next"]), offsets(found["skipped"])) == ([], [1], [0, 2])
    assert change(site, "seek?to=earliest").json() == {
        "group": GROUP,
        "positions": {"jobs": 0},
        "dropped": 0,
        "dropped_is_upper_bound": False,
        "undo": None,
    }
    assert shown(site)["waiting"] == 3


def test_wrong_requests_get_problems(site):
    assert change(site, "skip", "nobody").status == change(site, "seek?to=0", "nobody").status == 404
    assert "highway groups list" in shown(site, "nobody")["detail"]
    assert change(site, "skip").status == change(site, "skip?offset=7").status == 409
    assert change(site, "skip?offset=x").status == change(site, "seek?to=soon").status == 400
    assert change(site, "seek").status == 400
    assert "beyond the end" in change(site, "seek?to=99").json()["detail"]
    assert request(site.data / "admin.sock", "/api/v1/groups/%ff").status == 404
    with worker(site, group="$share/workers/other"):
        assert shown(site, "workers")["status"] == change(site, "skip", "workers").status == 409
        assert f"choose one of {GROUP}, $share/workers/other" in shown(site, "workers")["detail"]


def test_a_frozen_disk_gives_upper_bounds_and_no_pile_of_lookups(tmp_path, monkeypatch):
    monkeypatch.setattr(group_lookups, "READ_S", 0.05)
    monkeypatch.setattr(group_lookups, "CHANGE_S", 0.05)
    harness = BrokerHarness(tmp_path, named_groups=workers.NAMED)
    workers.publish(harness, range(5))
    workers.publish(harness, range(3), "readings/a")
    harness.restart()
    group, log, frozen = workers.group(harness), harness.storage.logs["other"], []
    lookups = GroupLookups(harness.broker.core.lookups)

    async def turn():
        while True:
            harness.settle()
            await asyncio.sleep(0)

    async def operate():
        turning = asyncio.create_task(turn())
        with monkeypatch.context() as freezing:
            freezing.setattr(type(log), "read", lambda *_: None)
            freezing.setattr(type(log), "load", lambda *args, **options: frozen.append((args, options)))
            for _ in range(3):
                assert (await lookups.waiting([group]))[group][:2] == (8, True)
            assert (await lookups.detail(group))["next"] == []
            with pytest.raises(StorageError, match="has not answered"):
                await lookups.change(partial(operations.skip_message, group))
        assert harness.broker.core.lookups.waiting(operations.LOOKUPS) == 1
        for args, options in frozen:
            type(log).load(*args, **options)
        monkeypatch.undo()
        assert (await lookups.waiting([group]))[group][:2] == (5, False)
        turning.cancel()

    asyncio.run(operate())


def test_the_metrics_of_a_group_are_exact_after_a_restart(tmp_path):
    with BrokerProcess(tmp_path, groups=SITE["groups"]) as broker:
        publish_jobs(broker, 9)
        publish_jobs(broker, 50, "readings/a")
        assert metrics_of(broker.restart())["waiting_messages"] == 9
        change(broker, "skip")
        with RawClient5.connected(broker.port, "pod", receive_maximum=2) as client:
            client.auto_ack = False
            client.subscribe((GROUP, 1))
            client.send(packets5.ack(PUBACK, client.messages(2)[0].packet_id, 0x80))
            client.message()
            found = metrics_of(broker)
        assert found.pop("oldest_age_seconds") > 0
        assert found == {
            "ordered": 0,
            "waiting_for_topic_messages": 0,
            "waiting_messages": 5,
            "waiting_is_upper_bound": 0,
            "unacknowledged_messages": 2,
            "members_online": 1,
            "skipped_messages_total": 1,
            "named": 1,
        }
        assert [one.value for one in scrape(broker) if one.name == "highway_refused_by_clients_total"] == [1]


def test_only_the_oldest_unnamed_groups_have_metrics(site):
    names = ["x" * MAX_GROUP_BYTES, 'a"\\b', *map(str, range(MAX_UNNAMED_GROUPS + 1))]
    with site.client("many") as client:
        for name in names:
            client.subscribe((f"$share/{name}/jobs/#", 1))
        samples = scrape(site)
    assert {one.labels["group"] for one in samples if "group" in one.labels} == {"workers", *names[1:-2]}
    assert [one.value for one in samples if one.name == "highway_groups_omitted"] == [3]
