"""Three nodes behind the guide's HAProxy go from the last release to this one and back, while a plant uses them."""

import json
import math
import re
import shutil
import threading
import time
from contextlib import ExitStack, suppress
from itertools import chain, count, pairwise

import pytest

from highway import __version__
from tests.harness import packets
from tests.harness.access import serving
from tests.harness.broker_process import PROGRAM, ROOT, BrokerProcess, free_port, wait_until
from tests.harness.http import ask, request
from tests.harness.raw_client import PUBACK, RawClient
from tests.harness.timing import PATIENCE_S
from tests.jetstream.processes import storage_of
from tests.jetstream.roaming import RoamingPublisher, RoamingSubscriber, number_in
from tests.jetstream.server import NatsServer
from tests.releases.programs import LAST_RELEASE, release_of
from tests.sinks.servers import WebServer

MAX_OUTAGE_S = 15  # also the time after which a sensor counts as silent, and its will is published
COMMANDS = "plant/commands"
TOPICS = [
    {"topic": "plant/readings/+", "log": "readings", "durability": "SAFE", "silent_after": f"{MAX_OUTAGE_S}s"},
    {"topic": "plant/#", "log": "plant", "durability": "SAFE", "retention": "7d"},
    {"topic": "freezer", "log": "freezer", "fields": {"temp": {"alarm": {"above": -15}}}},
]
_days = count(8)


class BalancedCluster:
    """A NATS server, three nodes and HAProxy. `stack` ends them."""

    def __init__(self, stack, folder, program, sink_url):
        self.port = free_port()
        self.nodes = []
        server = NatsServer()
        stack.callback(server.end)
        guide = (ROOT / "examples" / "cluster" / "hosts" / "haproxy.cfg").read_text()
        haproxy = re.sub(r"(?m)^  (user|group|server) .*\n", "", guide)
        haproxy = re.sub(r"bind .*", f"bind 127.0.0.1:{self.port}", haproxy)
        for name in ("node-1", "node-2", "node-3"):
            (folder / name).mkdir()
            node, port, http_port = BrokerProcess(folder / name), free_port(), free_port()
            balanced = {"bind": "127.0.0.1", "port": port, "max_inflight": 20, "proxy": {"trusted": ["127.0.0.1"]}}
            settings = {
                "storage": storage_of(server),
                "topics": TOPICS,
                "listeners": {"local": {"bind": "127.0.0.1", "port": node.port}, "balanced": balanced},
                "insecure": True,
                "http": {"bind": "127.0.0.1", "port": http_port},
                "limits": {"will_grace": f"{MAX_OUTAGE_S}s"},
                "sinks": {"app": {"topics": ["plant/readings/+"], "http": {"url": sink_url}}},
            }
            node.write_config(settings)
            node.program = program
            self.nodes.append(stack.enter_context(node))
            # To save time, HAProxy notices a node's return sooner than in the guide, but not its stop.
            haproxy += f"  server {name} 127.0.0.1:{port} port {http_port} rise 1 downinter 200ms\n"
        (folder / "haproxy.cfg").write_text(haproxy)
        stack.enter_context(serving(["haproxy", "-db", "-f", folder / "haproxy.cfg"], self.port))

    def connect(self, _timeout=None):
        """Connect through HAProxy. The short timeout of a `Roamer` is ignored, because no node hangs here."""
        return RawClient(self.port)

    def session(self, name, *topic_filters, qos=1):
        client = RawClient.connected(self.port, name, clean=False)
        client.subscribe(*((topic_filter, qos) for topic_filter in topic_filters))
        return client


class LedgerSensor(threading.Thread):
    """Publishes numbered readings, takes commands, and has a will. A sleeper disconnects after each reading."""

    def __init__(self, name, cluster, *, sleeps):
        super().__init__(name=name, daemon=True)
        self.topic = f"plant/readings/{name}"
        self.acknowledged_at = []  # the monotonic time for each reading
        self.commands = set()
        self.has_ended = self.has_lost_session = False
        self._cluster, self._sleeps = cluster, sleeps
        cluster.session(name, COMMANDS).disconnect()

    def run(self):
        will = ("plant/wills", self.name.encode(), 1, False)
        while not self.has_ended:
            with suppress(OSError), self._cluster.connect() as client:
                client.send(packets.connect(self.name, clean=False, will=will))
                connack = client.read_packet()
                if connack is not None and connack[1][1] == 0:
                    self.has_lost_session |= not connack[1][0]
                    self._serve(client)
            time.sleep(0.5)

    def _serve(self, client):
        while not self.has_ended and self._report(client):
            if self._sleeps:
                client.disconnect()
                return
            time.sleep(0.2)

    def _report(self, client):
        """Publish the next reading; return False if the connection ends before its PUBACK."""
        client.send(packets.publish(self.topic, b"%d" % len(self.acknowledged_at), qos=1, packet_id=1))
        while (packet := client.read_packet()) is not None:
            if packet[0] == PUBACK:
                self.acknowledged_at.append(time.monotonic())
                return True
            command = packets.parse_publish(*packet)
            self.commands.add(number_in(command.payload))
            client.send(packets.ack(PUBACK, command.packet_id))
        return False


class LedgerPlant:
    """Sensors, a controller that sends them commands with QoS 2, and a group of workers that reads both."""

    def __init__(self, stack, cluster):
        self.sensors = [LedgerSensor(f"sensor-{number}", cluster, sleeps=number >= 4) for number in range(12)]
        self.workers = [RoamingSubscriber(f"worker-{number}", [cluster]) for number in range(3)]
        for worker in self.workers:
            cluster.session(worker.name, "$share/g/plant/readings/+", f"$share/g/{COMMANDS}", qos=2).disconnect()
        self.controller = RoamingPublisher(COMMANDS, 2, [cluster])
        self.controller.goal, self.controller.window = math.inf, 1
        self._clients = [*self.sensors, *self.workers, self.controller]
        for client in self._clients:
            client.start()
        stack.callback(self._end)

    def _end(self):
        for client in self._clients:
            client.has_ended = True
        for client in self._clients:
            client.join(PATIENCE_S)

    def readings(self):
        """Return the (topic, number) of each acknowledged reading."""
        return {(sensor.topic, number) for sensor in self.sensors for number in range(len(sensor.acknowledged_at))}

    def worked(self, topic):
        return sorted(chain.from_iterable(worker.numbers.get(topic, ()) for worker in self.workers))

    def wait_for_service(self):
        """Wait until each sensor has reported again, and everything so far has reached the sensors and the workers."""
        now, commands = time.monotonic(), set(range(self.controller.sent))

        def is_served(sensor, readings):
            has_reported = max(sensor.acknowledged_at, default=0) > now
            return has_reported and commands <= sensor.commands and readings.issubset(self.worked(sensor.topic))

        due = {sensor: set(range(len(sensor.acknowledged_at))) for sensor in self.sensors}
        wait_until(lambda: all(map(is_served, due, due.values())), every=0.1, what="service for all sensors")
        wait_until(lambda: commands.issubset(self.worked(COMMANDS)), every=0.1, what="all commands at the workers")


def restart(node, program, plant):
    """Restart a node with another release, and wait until HAProxy uses the node again."""
    assert node.stop() == 0
    node.program = program
    node.start()

    def has_sensors():
        metrics = request(node.data / "admin.sock", "/metrics").body.decode()
        return re.search(r'publish_received_total{.*log="readings".*} [1-9]', metrics)

    wait_until(has_sensors, every=0.2, what="a reading at the restarted node")
    for worker in plant.workers:
        worker.must_move = True  # back to its own node, so that both releases serve the group
    plant.wait_for_service()


def reload_at(node, cluster, plant):
    """Raise a retention in all files, reload one node, and wait until all nodes follow."""
    retention = f"{next(_days)}d"
    for one in cluster.nodes:
        settings = json.loads(one.config.read_text())
        settings["topics"][1]["retention"] = retention
        one.write_config(settings)
    answer = request(node.data / "admin.sock", "/api/v1/reload", method="POST")
    assert answer.status == 200, answer.body
    wait_until(lambda: all(ask(one, "logs/plant")["retention"] == retention for one in cluster.nodes), every=0.1)
    plant.wait_for_service()


def event_in(message):
    if message.topic == "plant/wills":
        return message.payload.decode(), "will"
    alarm = json.loads(message.payload)
    return alarm["topic"], alarm["state"]


def sunk(web):
    # A node that stops may break off its request.
    bodies = [posted.body for posted in web.taken if len(posted.body) == int(posted.headers["Content-Length"])]
    return {(row["topic"], int(row["payload"])) for body in bodies for row in json.loads(body)}


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("haproxy") is None, reason="haproxy is not installed")
def test_a_rolling_upgrade_and_its_rollback_lose_nothing_and_raise_no_false_alarm(tmp_path, last_release):
    with WebServer() as web, ExitStack() as stack:
        cluster = BalancedCluster(stack, tmp_path, last_release, web.url)
        with cluster.session("guard", "plant/wills", "$highway/alarms/#") as guard:
            guard.publish("freezer", b'{"temp": -5}')
            assert event_in(guard.message()) == ("freezer", "above")
            guard.disconnect()
        plant = LedgerPlant(stack, cluster)
        plant.wait_for_service()

        for program, release in (PROGRAM, __version__), (last_release, LAST_RELEASE):
            for node in cluster.nodes:
                restart(node, program, plant)
                assert release_of(node) == release
                if node is cluster.nodes[0] and release == __version__:  # the nodes now have different releases
                    reload_at(node, cluster, plant)
                    reload_at(cluster.nodes[1], cluster, plant)

        # One sensor really fails. When it counts as silent, every false will or alarm would have come too.
        failing, readings = plant.sensors[0], plant.readings()
        plant.controller.goal = 0
        plant.wait_for_service()
        failing.has_ended = True
        with RawClient.connected(cluster.port, "guard", clean=False) as guard:
            guard.publish("freezer", b'{"temp": -20}')
            events = [*guard.messages(3), *guard.waiting_messages()]
        assert sorted(map(event_in, events)) == [("freezer", "ok"), (failing.topic, "silent"), (failing.name, "will")]
        wait_until(lambda: readings <= sunk(web), every=0.2, what="all readings at the sink")

    assert plant.worked(COMMANDS) == list(range(plant.controller.sent))
    assert [fault for client in (plant.controller, *plant.workers) for fault in client.faults] == []
    assert [sensor.name for sensor in plant.sensors if sensor.has_lost_session] == []
    pauses = [after - before for sensor in plant.sensors for before, after in pairwise(sensor.acknowledged_at)]
    assert max(pauses) <= MAX_OUTAGE_S
    assert [line for node in cluster.nodes for line in node.lines("Traceback")] == []
