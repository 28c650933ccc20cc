"""The pages of every paged route have each row once, on a single broker and at each node of a cluster."""

import itertools
import json
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from tests.harness.broker_process import wait_until
from tests.harness.customers import auth_in, create
from tests.harness.http import ask
from tests.harness.raw_client import RawClient
from tests.server.health.running_site import Site
from tests.server.http.paging import ALL_ROWS, paged_routes

pytestmark = pytest.mark.slow

COUNT = 14
PAGES = 3
NAMES = [f"Ölkessel-Кухня-{number * 5 % COUNT}" for number in range(COUNT)]
# The sizes of the steps in which lists are read and sorted. They are scaled down, so that each list exceeds them.
INTERNAL_LIMITS = {
    "alarms.past._FIRST_BLOCK_OFFSETS": 5 * COUNT,  # ends among the messages that fired the past alarms
    "alarms.silence.watch._STEP_TOPICS": 3,
    "foundations.turns._SORTED_AT_ONCE": 3,
    "foundations.turns.STEP_ITEMS": 3,
    "server.http.lists.name_order._MAX_KNOWN": 10,
    "server.http.lists.name_order._SORTED_AT_ONCE": 3,
    "server.http.routes.devices._STEP_TOPICS": 3,
    "server.http.routes.messages.MAX_ROWS": 10,
    "server.http.routes.records.RECORDS_PER_STEP": 3,
    "server.http.routes.tree._PART": 2,
}
ABOVE = {"alarm": {"above": 8}}
TOPICS = [
    {"topic": "cold/+", "log": "cold", "time_field": "time", "fields": {"air": ABOVE, "core": ABOVE}},
    {"topic": "plain/+", "log": "plain"},
    {"topic": "#", "log": "other"},
]
STATE = "$SYS/broker/connection/+/state"
RULES = [
    *({"allow": "publish", "topic": topic} for topic in ("cold/+", "plain/+", STATE)),
    {"allow": "subscribe", "topic": "set/+"},
]
SELECTIONS = {"/api/v1/tree": {"parent": "plain"}, "/api/v1/logs/{log}/records": {"log": "cold"}}


def each_route(parameter="limit"):
    routes = [route for route in paged_routes() if parameter in route.parameters]
    return pytest.mark.parametrize("route", routes, ids=lambda route: route.path.removeprefix("/api/v1/"))


class Plant:
    """The nodes of a site that has rows, with ties, in every list."""

    def __init__(self, site, other_node=None):
        self.site = site
        self.nodes = [SimpleNamespace(data=site.data, port=site.running.port)]
        if other_node is not None:
            self.nodes.append(SimpleNamespace(data=other_node.data_dir, port=other_node.port))

    def client(self, name, kind):
        node = self.nodes[NAMES.index(name) % len(self.nodes)]
        return RawClient.connected(node.port, f"{kind}-{name}", clean=False)

    def fill(self):
        first = self.nodes[0]
        create(first, **{name: [] for name in NAMES})
        minute = int(time.time()) // 60 * 60
        for seconds, value in (minute - 180, 12), (minute - 120, 4), (minute - 60, 12):
            for name in NAMES:
                with self.client(name, "sensor") as sensor:
                    sensor.publish(f"cold/{name}", json.dumps({"time": seconds, "air": value, "core": value}).encode())
            wait_until(lambda value=value: ask(first, "alarms")["total"] == 2 * COUNT * (value > 8))
        for name in NAMES:
            with self.client(name, "valve") as valve:
                valve.subscribe((f"set/{name}", 1))
            self.repeat_messages(name)
        for node in self.nodes:
            wait_until(lambda node=node: ask(node, "tree")["complete"] and ask(node, "devices")["complete"])

    def repeat_messages(self, name):
        """Publish accepted and denied messages, whose repetition changes no row's state."""
        with self.client(name, "sensor") as sensor:
            sensor.publish(f"plain/{name}", b"1", retain=True)
        with self.client(name, "gateway") as gateway:
            gateway.publish(STATE.replace("+", f"gateway-{name}"), b"1", retain=True)
        with self.client(name, "intruder") as intruder:
            intruder.publish("denied", b"1")

    def restart(self):
        self.site.restart()
        self.nodes[0].port = self.site.running.port


@pytest.fixture(scope="module", params=["standalone", "cluster"])
def plant(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("paging")
    with pytest.MonkeyPatch.context() as patch, Site(folder, patch) as site, ExitStack() as stack:
        for name, value in INTERNAL_LIMITS.items():
            patch.setattr(f"highway.{name}", value)
        settings = {"topics": TOPICS, "auth": auth_in(folder, anonymous=True, acl=RULES)}
        if request.param == "cluster":
            for name in "STORE_S", "_REFRESH_S":  # a node learns of other nodes' publishers from their stored lists
                patch.setattr(f"highway.alarms.silence.watch.{name}", 0.2)
            site.start_as_node(**settings)
            plant = Plant(site, stack.enter_context(site.other_node("other")))
        else:
            site.start(**settings)
            plant = Plant(site)
        plant.fill()
        yield plant


def rows_of(route, node, limit=ALL_ROWS, **query):
    return route.rows(node.data, limit, **SELECTIONS.get(route.path, {}), **query)


def of_site(rows):
    """Leave out the statistics in `$SYS`, which describe one node."""
    return [row for row in rows if not row[0].startswith("$SYS/") or "/connection/" in row[0]]


@pytest.mark.sampled
@each_route()
def test_each_node_has_the_same_rows(plant, route):
    first, *others = plant.nodes
    assert len(of_site(rows_of(route, first))) >= COUNT
    for node in others:
        wait_until(lambda node=node: of_site(rows_of(route, node)) == of_site(rows_of(route, first)))


@pytest.mark.sampled
@each_route()
def test_the_joined_pages_equal_one_large_page(plant, route):
    node = plant.nodes[-1]
    for order in route.orders():
        whole = rows_of(route, node, **order)
        assert len(set(whole)) == len(whole) >= COUNT
        assert rows_of(route, node, len(whole) // PAGES + 1, **order) == whole, order


@pytest.mark.sampled
@each_route("search")
def test_a_search_ignores_the_case_of_all_letters(plant, route):
    node = plant.nodes[-1]
    expected = [row for row in rows_of(route, node) if "Ölkessel-Кухня-1" in row[0]]
    for text in ("ölkessel-кухня-1", "ÖLKESSEL-КУХНЯ-1"):
        found = rows_of(route, node, PAGES, search=text)
        assert set(found) >= set(expected) != set()
        assert all("Ölkessel-Кухня-1" in row[0] for row in found)


@pytest.mark.sampled
@each_route()
def test_messages_between_two_pages_lose_no_row(plant, route):
    node, names = plant.nodes[0], itertools.cycle([NAMES[-1], NAMES[0]])
    if len(plant.nodes) == 1 and route.path.endswith(("devices", "sensors")):
        plant.restart()  # a topic's first message after a start replaces its entry in the device list
    wait_until(lambda: ask(node, "tree")["complete"])
    # A refusal is the state of its row, so the default order of the refusals changes with each of them.
    order = {"sort": "client"} if route.path.endswith("refusals") else {}
    before = of_site(rows_of(route, node, **order))
    paged = rows_of(route, node, len(before) // PAGES + 1, between=lambda: plant.repeat_messages(next(names)), **order)
    assert sorted(set(before) - set(paged)) == []


def test_a_client_without_a_topic_is_listed_once_at_each_node(plant):
    expected = sorted(f"{kind}-{name}" for kind in ("valve", "intruder") for name in NAMES)
    for node in plant.nodes:
        rows = ask(node, "devices?limit=1000")["devices"]
        assert sorted(row["client"] for row in rows if row["topic"] is None) == expected
