"""No background task ends unseen: the helper alone, and then an exception in each kind of task of a running broker."""

import asyncio
import json
import time
import urllib.request
from functools import partial
from itertools import pairwise

import pytest

from highway import Broker, tasks as tasks_module
from highway.foundations.coroutines import run, wait_for
from highway.tasks import CALLBACKS, MAX_PAUSE_S, STEADY_S, Tasks, stop_tasks
from tests.harness import lost_cancellations
from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.clock import ManualClock
from tests.harness.http import request
from tests.server.manual_loop import Loop

PATIENCE_S = 30


@pytest.fixture(autouse=True)
def planted(task_failures):
    yield
    task_failures[:] = [found for found in task_failures if "planted" not in f"{found[1]} {found[1].__cause__}"]


def fail(*_):
    raise RuntimeError("planted")


class Site:
    """Tasks with a clock that the test moves."""

    def __init__(self):
        self.clock = ManualClock()
        self.loop = Loop(self.clock)
        self.tasks = Tasks(self.clock)

    async def sleep(self, seconds):
        await wait_for(partial(self.loop.call_later, seconds))

    def failing_during(self, seconds):
        """Let time pass, and return for each second whether a task was shown as failing."""
        shown = []
        for _ in range(int(seconds)):
            self.loop.advance(1)
            shown.append(bool(self.tasks.failing()))
        return shown


def test_a_task_starts_again_after_growing_pauses_and_never_looks_healthy_between_them(caplog):
    site, attempts = Site(), []

    async def work():
        attempts.append(site.clock.monotonic())
        if len(attempts) < 10:
            fail()
        await site.sleep(10**6)

    run(site.tasks.retrying("work", work, site.sleep))
    pauses = [1, 2, 4, 8, 16, 32, MAX_PAUSE_S, MAX_PAUSE_S, MAX_PAUSE_S]
    assert all(site.failing_during(sum(pauses) + STEADY_S - 1))
    assert [round(after - before) for before, after in pairwise(attempts)] == pauses
    assert not site.failing_during(2 * MAX_PAUSE_S)[-1]
    assert site.tasks.totals() == {"work": 9}
    assert [record.args for record in caplog.records] == [("work", count) for count in (1, 2, 4, 8)]
    assert "RuntimeError: planted" in caplog.text


def test_a_task_that_fails_only_in_a_rare_step_is_shown_until_it_gets_past_that():
    site = Site()

    async def work():
        await site.sleep(600)
        fail()

    run(site.tasks.retrying("work", work, site.sleep))
    site.failing_during(1210)
    assert all(site.failing_during(3000))


def test_a_timer_keeps_its_interval_after_a_failure_until_it_is_cancelled():
    site = Site()
    regular = site.tasks.every(site.loop, "timer", 100, fail)
    site.failing_during(101)
    assert all(site.failing_during(450))
    regular.cancel()
    assert not site.failing_during(600)[-1]
    assert site.tasks.totals() == {"timer": 5}


def test_a_cancellation_ends_a_task_even_if_its_clean_up_fails():
    async def main():
        has_begun = asyncio.Event()

        async def work():
            try:
                has_begun.set()
                await asyncio.Future()
            finally:
                fail()

        task = Tasks(ManualClock()).keep("work", work)
        await has_begun.wait()
        task.cancel()
        await asyncio.wait([task], timeout=PATIENCE_S)
        assert task.cancelled()

    asyncio.run(main())


def test_the_cancellation_of_something_else_does_not_end_a_task(monkeypatch):
    monkeypatch.setattr(tasks_module, "FIRST_PAUSE_S", 0)

    async def main():
        tasks, other = Tasks(ManualClock()), asyncio.Future()
        other.cancel("planted")
        steps = [other, asyncio.sleep(0)]
        await tasks.keep("work", lambda: steps.pop(0))
        assert (steps, tasks.totals()) == ([], {"work": 1})

    asyncio.run(main())


@pytest.mark.parametrize("hangs", [False, True])
def test_stopping_waits_for_a_clean_up_unless_that_hangs(monkeypatch, hangs):
    monkeypatch.setattr(tasks_module, "CLEANUP_S", 0.01 if hangs else PATIENCE_S)
    cleaned = []

    async def work():
        try:
            await asyncio.Future()
        finally:
            await asyncio.sleep(PATIENCE_S if hangs else 0.01)
            cleaned.append(True)
            fail()

    async def main():
        task = asyncio.create_task(work())
        await asyncio.sleep(0)
        await stop_tasks(None, task)
        assert task.done()

    asyncio.run(main())
    assert bool(cleaned) != hangs


def test_aligned_timers_end_together_whenever_they_start():
    clock = ManualClock()
    scheduler, calls = Loop(clock), []
    for step in range(80):
        if step in (1, 3, 6):
            Tasks(clock).every(scheduler, "", 1, lambda: calls.append(clock.monotonic()), is_aligned=True)
        clock.advance(0.125)
        scheduler.run()
    assert [at - calls[-1] for at in calls[-6:]] == [-1, -1, -1, 0, 0, 0]


# In a running broker.

# The name of a task, and a function that it calls.
REPEATED = {
    "watch the devices": "highway.alarms.silence.watch.DeviceWatch._keep_watching",
    "check the values": "highway.alarms.values.check.ValueAlarms._keep_checking",
    "watch the configuration": "highway.server.reloader.Reloader._watch_files",
    "refresh the rights of plugins": "highway.server.reloader.Reloader._refresh_permissions",
    "watch the bridges and sinks": "highway.server.bridges.Bridges._tick",
    "bridge up": "highway.forwarding.forwarder.Forwarder._is_wanted",
    "store the positions": "highway.broker.position_store.PositionStore._store_round",
    "$SYS topics": "highway.broker.broker.sys_messages",
    "expiry of sessions": "highway.broker.broker.Broker._expire",
    "tell gateways the time": "highway.broker.connections.gateway_clocks.GatewayClocks.tell",
    "look for breaks": "highway.broker.operations.broker_uptime.Uptime._look_for_break",
    "retention": "highway.storage.log.retention.Reaper.run",
    "take samples": "highway.server.http.measurements.sampler.Sampler._sampled",
}
INTERVALS = (
    "highway.tasks.FIRST_PAUSE_S",
    "highway.broker.position_store.POSITIONS_INTERVAL_S",
    "highway.broker.broker.EXPIRY_INTERVAL_S",
    "highway.broker.broker._FIRST_EXPIRY_S",
    "highway.broker.broker.CHECK_INTERVAL_S",
    "highway.broker.operations.broker_uptime._TICK_S",
    "highway.server.http.measurements.sampler.INTERVAL_S",
)


def get(broker, path):
    with urllib.request.urlopen(broker.http_url + path, timeout=PATIENCE_S) as answer:
        return answer.read().decode()


def wait_for_failures(broker, names, at_least):
    ends_at = time.monotonic() + PATIENCE_S
    while True:
        lines = [line.split('"') for line in get(broker, "/metrics").splitlines() if "task_failures_total{" in line]
        left = set(names) - {name for _, name, count in lines if float(count[1:]) >= at_least}
        if not left:
            return
        assert time.monotonic() < ends_at, left
        time.sleep(0.05)


@pytest.mark.slow
def test_each_repeated_task_is_shown_and_goes_on_while_the_broker_stays_ready(monkeypatch, caplog):
    for interval in INTERVALS:
        monkeypatch.setattr(interval, 0.05)
    config = {"http": {"port": 0}, "storage": {"reaper_interval": "100ms"}}
    bridges = {"up": {"addresses": ["127.0.0.1:1"], "topics": ["# out 1"]}}
    monkeypatch.setattr(
        "highway.broker.settings.BrokerSettings.sys_interval_s", property(lambda _: 0.05, lambda *_: None)
    )
    for target in REPEATED.values():
        monkeypatch.setattr(target, fail)
    with Broker(config | {"bridges": bridges}) as broker:
        wait_for_failures(broker, REPEATED, at_least=2)
        items = json.loads(get(broker, "/api/v1/status"))["attention"]
        shown = [item["text"] for item in items if (item["level"], item["kind"]) == ("error", "task")]
        ready = get(broker, "/readyz").splitlines()
        assert f"highway_failing_tasks {len(REPEATED)}.0" in get(broker, "/metrics")
    assert ready[0] == "ready"
    for name in REPEATED:
        assert any(text.startswith(f"The task '{name}' has failed") and "planted" in text for text in shown)
        assert any(line.startswith(f"degraded: The task '{name}'") for line in ready)
        assert f"internal error in the task '{name}'" in caplog.text


def fail_once_in_another(healthy):
    """Return a `Disk.measure` that fails at the first sample of any other broker."""
    failed = []

    def measure(disk, _):
        if disk._core.storage._core.layout.directory != healthy.data_dir and not failed:
            failed.append(disk)
            fail()

    return measure


@pytest.mark.slow
@pytest.mark.interpreted("plants a fault in compiled code")
def test_single_tasks_threads_and_callbacks_are_shown_but_not_at_another_broker(monkeypatch):
    async def fail_later(*_):
        fail()

    with Broker({"http": {"port": 0}}) as healthy, monkeypatch.context() as patch:
        get(healthy, "/api/v1/devices")  # it has loaded its own
        patch.setattr("highway.alarms.silence.device_store.read_devices", fail)
        patch.setattr("highway.server.health.disk.Disk.measure", fail_once_in_another(healthy))
        patch.setattr("highway.server.http.routes.tree._Reader._run", fail_later)
        patch.setattr("highway.broker.broker.Wills.start", lambda *_: asyncio.get_running_loop().call_soon(fail))
        with Broker({"http": {"port": 0}}) as broker:
            get(broker, "/api/v1/tree")
            wait_for_failures(broker, ["load the devices", "topic tree", "measure the disk", CALLBACKS], at_least=1)
            patch.undo()
            assert get(broker, "/api/v1/devices"), "the list is loaded again"
        assert get(healthy, "/readyz") == "ready\n"


@pytest.mark.slow
def test_sigterm_ends_a_broker_whose_tasks_lose_cancellations(tmp_path):
    nobody = f"127.0.0.1:{free_port()}"
    (tmp_path / "urls").touch(0o600)
    (tmp_path / "urls").write_text(f"json://{nobody}\n")
    broker = BrokerProcess(
        tmp_path,
        topics=[{"log": "cold", "topic": "cold/#", "history": "1y"}],
        bridges={"up": {"addresses": [nobody], "topics": ["# out 1"]}},
        sinks={"phone": {"topics": ["$highway/alarms/#"], "notify": {"urls": {"file": "urls"}}}},
    )
    broker.program = lost_cancellations.PROGRAM
    with broker:
        assert request(broker.data / "admin.sock", "/api/v1/tree").status == 200
        names = lost_cancellations.stop_cleanly(broker)
    assert names >= {
        "bridge up",
        "check the values",
        "follow the alarms of gateways",
        "reopen the forgotten alarms of gateways",
        "sink phone",
        "sink phone: URLs",
        "topic tree",
        "watch the bridges and sinks",
        "watch the configuration",
        "watch the devices",
        "write the history",
    }
