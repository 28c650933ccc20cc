"""Plays the steps of a site on real brokers, and records what each client gets.

After each step, marks are sent over each bridge and to each client. So nothing is on its way when the next step begins,
and the result doesn't depend on the speed of a broker.
"""

import re
import socket
import subprocess
from collections import defaultdict
from contextlib import ExitStack, contextmanager
from itertools import count
from typing import NamedTuple

from highway.importing.mosquitto.installation import import_mosquitto
from highway.importing.mosquitto.lines import Report
from tests.harness import packets, packets5
from tests.harness.broker_process import BrokerProcess, free_port, wait_until
from tests.harness.fault_proxy import FaultProxy
from tests.harness.raw_client import CONNACK, RawClient
from tests.harness.raw_client5 import RawClient5
from tests.importing.sites import PROBE, PROGRAM


class Published(NamedTuple):
    """A message, and who could not get it at once."""

    sender: str
    topic: str  # on the site
    qos: int
    retain: bool
    offline: frozenset[str]  # clients, and bridges without a link


class Delivery(NamedTuple):
    topic: str
    payload: bytes
    qos: int
    retain: bool


@contextmanager
def running(program, conf, port):
    def is_listening():
        assert process.poll() is None, log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    log = conf.with_suffix(".log")
    with log.open("a") as file, subprocess.Popen([program, "-c", conf], cwd=conf.parent, stderr=file) as process:
        try:
            wait_until(is_listening)
            yield
        finally:
            process.terminate()


class World:
    """A site with the brokers behind its bridges. At `move`, it restarts mosquitto, or imports it if `moves_in`."""

    def __init__(self, site, folder, *, moves_in):
        self.published = {}  # by payload
        self.deliveries = defaultdict(list)  # by the name of a client, or of the bridge to the broker that it is at
        self.answers = []  # to CONNECT and SUBSCRIBE, as (client, question, answer)
        self.report = Report()
        self._site = site
        self._folder = folder
        self._moves_in = moves_in
        self._ports = [free_port() for _ in range(site.listeners)]
        self._clients = {client.name: client for client in site.clients}
        self._bridges = {bridge.name: bridge for bridge in site.bridges}
        self._online = {}
        self._far = {}  # a client at the other broker of each bridge
        self._proxies = {}
        self._down = set()
        self._states = {}  # as the probe has last seen them, by topic
        self._marks = count()
        self._broker = ExitStack()

    def play(self):
        self._folder.mkdir()
        with ExitStack() as stack:
            for name in self._bridges:
                self._add_far_side(stack, name)
            self._conf = self._site.write(self._folder, self._ports, [proxy.port for proxy in self._proxies.values()])
            stack.enter_context(self._broker)
            self._start(running(PROGRAM, self._conf, self._ports[-1]))
            for method, *arguments in self._site.steps:
                getattr(self, method)(*arguments)
                self._settle()
            self._note_retained()
        return self

    def _add_far_side(self, stack, name):
        port, conf = free_port(), self._folder / f"{name}.conf"
        conf.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\nset_tcp_nodelay true\nlog_type debug\n")
        stack.enter_context(running("mosquitto", conf, port))
        self._proxies[name] = stack.enter_context(FaultProxy(port))
        far = self._far[name] = stack.enter_context(RawClient5.connected(port, "far", keep_alive=0))
        far.subscribe(("#", 2), ("$own/#", 2))
        far.port = port

    def _start(self, broker):
        self._broker.enter_context(broker)
        probe = RawClient.connected(self._ports[0], PROBE, username=PROBE, password=b"secret")
        self._online[PROBE] = self._broker.enter_context(probe)
        self._states = {}
        probe.subscribe(("sync/#", 2), *((bridge.state_topic, 1) for bridge in self._site.bridges))
        self._await_states()

    # Waiting.

    def _receive(self, name, client):
        message = client.message()
        if any(message.topic == bridge.state_topic for bridge in self._site.bridges):
            if name == PROBE:
                self._states[message.topic] = message.payload
        elif not message.topic.startswith("sync/"):
            self.deliveries[name].append(Delivery(message.topic, message.payload, message.qos, message.retain))
        return message

    def _await_states(self):
        wanted = {bridge.state_topic: b"0" if name in self._down else b"1" for name, bridge in self._bridges.items()}
        while self._states != wanted:
            self._receive(PROBE, self._online[PROBE])

    def _mark(self, sender, topic, qos, receivers):
        payload = b"mark %d" % next(self._marks)
        sender.publish(topic, payload, qos=qos)
        for name, client in receivers.items():
            while self._receive(name, client).payload != payload:
                pass

    def _settle(self):
        probe = self._online[PROBE]
        up = [bridge for name, bridge in self._bridges.items() if name not in self._down]
        # The first mark shows that the bridge has a subscription.
        for way in ("out", "in", "out"):
            for bridge in up:
                far, topic = self._far[bridge.name], f"sync/{way}/{bridge.name}"
                sender, receivers = (probe, {bridge.name: far}) if way == "out" else (far, {PROBE: probe})
                self._mark(sender, topic, bridge.mark_qos, receivers)
        self._mark(probe, "sync/all", 1, self._online)
        for name, far in self._far.items():
            self._mark(far, "sync/far", 1, {name: far})
        for client in self._online.values():
            client.ping()  # the broker has the acknowledgements, and so the rest of an exchange with QoS 2
            client.ping()

    def _await_subscriptions(self, name):
        """Wait until a bridge that subscribes again has done so. With a session, its marks may come before that."""
        bridge = self._bridges[name]
        if "bridge_protocol_version mqttv50" in bridge.lines:
            return

        def has_subscribed():
            since_login = (self._folder / f"{name}.log").read_text().rpartition(f"Sending CONNACK to site-{name} ")[2]
            return f"Sending SUBACK to site-{name}" in since_login

        wait_until(has_subscribed)

    def _await_acknowledgements(self, name):
        """Wait until the other broker has the answer to its last message, which it would send again."""

        def is_answered():
            log = (self._folder / f"{name}.log").read_text()
            sent = re.findall(rf"Sending PUBLISH to site-{name} \(d., q[12], r., m(\d+)", log)
            return not sent or re.search(rf"Received PUB(ACK|COMP) from site-{name} \(Mid: {sent[-1]}\b", log)

        wait_until(is_answered)

    # Steps.

    def connect(self, name):
        spec = self._clients[name]
        login = {} if spec.user is None else {"username": spec.user, "password": spec.password}
        if spec.is_v5:
            client = RawClient5(self._ports[spec.listener])
            lasting = {"session_expiry_interval": 3600} if spec.is_persistent else {}
            client.send(packets5.connect(name, clean_start=not spec.is_persistent, **lasting, **login))
        else:
            client = RawClient(self._ports[spec.listener])
            client.send(packets.connect(name, clean=not spec.is_persistent, **login))
        has_session, code = client.expect(CONNACK)[:2]
        self.answers.append((name, "connect", "refused" if code else f"session present: {has_session}"))
        if code:
            client.close()
            return
        self._online[name] = self._broker.enter_context(client)
        client.subscribe(("sync/all", 1))

    def subscribe(self, name, topic_filter, qos):
        if name in self._online:
            (code,) = self._online[name].subscribe((topic_filter, qos))
            self.answers.append((name, (topic_filter, qos), "refused" if code > 2 else "granted"))

    def leave(self, name):
        if client := self._online.pop(name, None):
            client.leave() if self._clients[name].is_v5 else client.disconnect()

    def publish(self, sender, topic, qos, retain):
        payload = b"%d" % len(self.published)
        offline = frozenset(self._clients.keys() - self._online.keys() | self._down)
        self.published[payload] = Published(sender, topic, qos, retain, offline)
        if sender in self._bridges:
            prefixes = {route.root: route.prefix for route in self._bridges[sender].routes}
            topic = prefixes.get(topic.partition("/")[0], "") + topic
        if client := self._far.get(sender) or self._online.get(sender):
            client.publish(topic, payload, qos=qos, retain=retain)
            client.ping()

    def cut(self, name):
        self._await_acknowledgements(name)
        self._proxies[name].refuse()
        self._down.add(name)
        self._await_states()

    def mend(self):
        # One after the other: a bridge with a clean session misses what another one brings before it is connected.
        for name in sorted(self._down):
            self._proxies[name].flow()
            self._down.remove(name)
            self._await_states()
            self._await_subscriptions(name)
            self._settle()

    def move(self):
        for name in [name for name in self._online if name != PROBE]:
            self.leave(name)
        for name in self._bridges:
            self._await_acknowledgements(name)
        self._broker.close()
        self._down = set(self._bridges)
        for proxy in self._proxies.values():
            proxy.refuse()
        if self._moves_in:
            import_mosquitto(self._conf, self._folder / "new", self.report)
            broker = BrokerProcess(self._folder)
            broker.config = self._folder / "new" / "highway.yaml"
            self._start(broker)
        else:
            self._start(running(PROGRAM, self._conf, self._ports[-1]))

    def _note_retained(self):
        """Record what each broker retains in the end, with the states of the bridges."""
        states = [(bridge.state_topic, 0) for bridge in self._site.bridges if bridge.state_topic.startswith("$")]
        for name, port in {PROBE: self._ports[0], **{name: far.port for name, far in self._far.items()}}.items():
            with RawClient.connected(port, "last", username=PROBE, password=b"secret") as client:
                # A live mark could overtake retained messages. This one comes for `#`, and again for the last filter.
                client.publish("sync/last", b"mark", retain=True)
                client.subscribe(("#", 0), ("$own/#", 0), *states, ("sync/last", 0))
                for _ in range(2):
                    while (message := client.message()).topic != "sync/last":
                        delivery = Delivery(message.topic, message.payload, 0, message.retain)
                        self.deliveries[f"retained at {name}"].append(delivery)
