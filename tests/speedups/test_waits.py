"""A connection may end, and the broker may stop, wherever a compiled coroutine waits.

mypyc implements the closing of a coroutine anew, and a fault there ends the whole process.
"""

import ast
import gc
import logging
import sys
import traceback
from collections.abc import Coroutine
from types import GeneratorType

import pytest

from highway.mqtt import ReasonCode
from tests.harness import packets
from tests.speedups.source import FUNCTIONS, ROOT, compiled_sources, last_name, waits_in
from tests.speedups.waits import SCENARIOS, Site

pytestmark = pytest.mark.slow


class Probe(BaseException):
    """Its traceback shows where a coroutine waits. A compiled one has no frame to look at."""


def new_coroutines():
    """Return them with each caller before its callee."""
    return [thing for thing in gc.get_objects(generation=0) if is_coroutine(thing)]


def is_coroutine(thing):
    if type(thing) is GeneratorType:  # one of Highway's may drive a coroutine
        return thing.gi_code.co_filename.startswith(str(ROOT / "highway"))
    return issubclass(type(thing), Coroutine)


def lines_that_wait(scenario, directory):
    """Run a scenario, and return the file and the line of each wait. That ruins its broker."""
    gc.collect(0)
    gc.disable()  # so the youngest generation has all objects of the scenario
    try:
        site = Site(directory)
        _client = scenario(site)
        tasks = new_coroutines()
    finally:
        gc.enable()
    lines = set()
    for task in tasks:
        try:
            task.throw(Probe())
        except (Probe, Exception) as error:  # noqa: BLE001  one that has ended with its caller fails in many ways
            lines |= {(ROOT / entry.filename, entry.lineno) for entry in traceback.extract_tb(error.__traceback__)}
    return {(path, line) for path, line in lines if path.is_relative_to(ROOT / "highway")}


def waits_of(source):
    """Leave out plain generators: no event closes them, and test_rules.py keeps their yields out of any cleanup."""
    for function in source.nodes(*FUNCTIONS):
        if isinstance(function, ast.AsyncFunctionDef) or "coroutine" in map(last_name, function.decorator_list):
            yield from waits_in(function.body)


def lines_of(wait):
    last = wait.body[0].lineno - 1 if isinstance(wait, ast.stmt) else wait.end_lineno
    return range(wait.lineno, last + 1)


def test_each_wait_of_a_compiled_module_has_a_scenario(tmp_path):
    reached = {name: lines_that_wait(scenario, tmp_path / name) for name, scenario in SCENARIOS.items()}
    lines = set().union(*reached.values())
    waits = [(source.path, wait) for source in compiled_sources() for wait in waits_of(source)]
    missed = [
        f"{path}:{wait.lineno}: nothing waits here; add a scenario to waits.py"
        for path, wait in waits
        if not any((path, line) in lines for line in lines_of(wait))
    ]
    assert waits
    if missed:
        pytest.fail("\n".join(missed), pytrace=False)
    idle = lines_that_wait(lambda _: None, tmp_path / "idle")
    assert [name for name, found in reached.items() if found <= idle] == []


def client_leaves(_, client):
    client.client.connection_lost()


def broker_closes_the_connection(_, client):
    client.client.end(ReasonCode.SERVER_UNAVAILABLE)


def broker_stops(site, client):
    site.clock.is_busy = False
    site.broker.close()
    client.client.end(ReasonCode.SERVER_SHUTTING_DOWN)  # the server aborts the connections that are left
    site.storage.close()
    for left in (site.held, site.plugin.waiting, site.scheduler.soon, site.scheduler.timers):
        left.clear()
    site.start()


@pytest.mark.parametrize("name", SCENARIOS)
def test_the_broker_lives_on(name, tmp_path, caplog):
    for end in (client_leaves, broker_closes_the_connection, broker_stops):
        site = Site(tmp_path / end.__name__)
        client = SCENARIOS[name](site)
        assert sys.exception() is None, "a coroutine that waits has left its exception to the whole thread"

        end(site, client)
        site.release()

        assert not client.client.inbox.is_waiting
        assert not client.client.inbox.is_open
        assert_serves_others(site)
        assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


def assert_serves_others(site):
    subscriber = site.connect("subscriber").send(packets.subscribe(1, ("news", 1)))
    site.connect("publisher").send(packets.publish("news", b"still here", qos=1, packet_id=1))
    site.advance(120)  # a scenario may have delayed the log
    assert subscriber.payloads() == [b"still here"]
