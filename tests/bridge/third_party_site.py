"""A gateway's site at a real third-party broker: mosquitto, nats-server or RabbitMQ.

Apart from their users, the brokers have their default settings. The gateway logs in as `rabbitmq.USER`, who may use no
topic whose second level is `denied`. Each site has its own first level and client ids, so sites can share a server.
"""

import shutil
import subprocess
from collections import Counter
from contextlib import ExitStack
from itertools import count

import pytest

from tests.bridge import peers, rabbitmq
from tests.bridge.conftest import TOPICS
from tests.bridge.rabbitmq import PASSWORD, USER
from tests.harness.broker_process import free_port, wait_until
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all
from tests.harness.raw_client import RawClient

_numbers = count()


def _mosquitto_users(directory):
    if shutil.which("mosquitto_passwd") is None:
        pytest.skip("mosquitto is not installed")
    passwords, rules = directory / "passwords", directory / "rules"
    passwords.unlink(missing_ok=True)  # after a restart; in mosquitto 2.1.4, -c refuses an existing file
    subprocess.run(["mosquitto_passwd", "-c", "-b", passwords, USER, PASSWORD], check=True)
    rules.write_text(f"topic readwrite #\nuser {USER}\ntopic deny +/denied/#\ntopic readwrite #\n")
    return f"user root\npassword_file {passwords}\nacl_file {rules}"  # only root can read the test's files


def _nats_users(_directory):
    denied = '{deny: ["*.denied", "*.denied.>"]}'
    gateway = f"{{user: {USER}, password: {PASSWORD}, permissions: {{publish: {denied}, subscribe: {denied}}}}}"
    return f"no_auth_user: guest\nauthorization {{users: [{{user: guest, password: guest}}, {gateway}]}}"


class Server(ExitStack):
    def __init__(self, make, directory):
        super().__init__()
        self.make, self.port, self._directory = make, free_port(), directory

    def start(self, more=""):
        """Start the broker, or kill it and start it again. `more` has lines for mosquitto or nats-server."""
        self.close()
        if self.make != "rabbitmq":
            users = {"mosquitto": _mosquitto_users, "nats-server": _nats_users}[self.make](self._directory)
            self.enter_context(peers.running(self.make, self._directory, self.port, f"{users}\n{more}"))
        elif rabbitmq.IS_INSTALLED:
            self.enter_context(rabbitmq.running(self._directory, self.port))
        else:
            pytest.skip(rabbitmq.NOT_INSTALLED)
        return self


class ThirdPartySite:
    """In the arguments, the topics and filters of the centre lack the site's own first level."""

    def __init__(self, server, protocol, new_gateway, directory):
        self.server, self.make, self.protocol = server, server.make, protocol
        self.name = f"site{next(_numbers)}"
        self.gateway = None
        self._new_gateway = new_gateway
        self.password_file = directory / f"{self.name}.password"
        self.password_file.touch(0o600)
        self.password_file.write_text(PASSWORD)

    def _topics(self, topic_filters):
        incoming = [f"{self.name}/{one} in 1" for one in topic_filters]
        return [{"from": "plant/#", "to": f"{self.name}/%t"}, {"from": "denied/#", "to": f"{self.name}/%t"}, *incoming]

    def start_gateway(self, *topic_filters, **settings):
        """Start a gateway that sends `plant/#` and `denied/#`, and fetches the filters."""
        keys = {"client_id": self.name, "username": USER, "password": {"file": str(self.password_file)}}
        keys |= {"protocol": self.protocol, "topics": self._topics(topic_filters)}
        if self.make == "nats-server":
            keys["state_topic"] = f"{self.name}/state"  # as docs/bridges.md says
        self.gateway = self._new_gateway(self.server.port, **keys | settings)
        return self.gateway

    def edit(self, *topic_filters):
        """Change the incoming filters, and reload."""
        self.gateway.bridge["topics"] = self._topics(topic_filters)
        self.gateway.process.write_config({"topics": TOPICS, "bridges": {"up": self.gateway.bridge}})
        self.gateway.command("reload", group=())

    def pause(self):
        self.gateway.command("pause", "up")
        self.gateway.wait_for(lambda status: status["state"] == "paused")

    def resume(self):
        self.gateway.command("resume", "up")

    # The centre's clients.

    def reader(self, topic_filter="plant/#", *, name="reader"):
        """Begin or resume a persistent session at the centre."""
        client = RawClient.connected(self.server.port, f"{self.name}-{name}", clean=False)
        if not client.session_present:
            assert client.subscribe((f"{self.name}/{topic_filter}", 1)) == [1]
        return client

    def command(self, topic, *payloads):
        publish_all(self.server.port, f"{self.name}/{topic}", [*payloads])

    def retain(self, topic, payload):
        with RawClient.connected(self.server.port, f"{self.name}-office") as office:
            office.publish(f"{self.name}/{topic}", payload, retain=True)

    # The gateway's clients.

    def measure(self, topic, *payloads):
        publish_all(self.gateway.process.port, topic, [*payloads])

    def stored(self, topic):
        """Return how often the gateway has stored each payload of a topic."""
        records = read_log(self.gateway.process.port, f"{self.name}/#")
        return Counter(one.payload for one in records if one.topic == f"{self.name}/{topic}")

    def wait_for(self, topic, *payloads):
        """Wait until the gateway has stored some commands, and return `stored`."""
        wait_until(lambda: self.stored(topic).keys() >= {*payloads}, every=0.05, what=f"the arrival on {topic}")
        return self.stored(topic)

    def wait_until_subscribed(self, topic):
        """Send commands on a topic until a new one arrives."""
        payload = b"probe %d" % next(_numbers)

        def arrives():
            self.command(topic, payload)
            return payload in self.stored(topic)

        wait_until(arrives, every=0.1, what=f"a subscription for {topic}")


def read_distinct(reader, count):
    """Return the first `count` different payloads that a client gets, in the order of their first arrival."""
    payloads = {}
    while len(payloads) < count:
        payloads[reader.message().payload] = None
    return list(payloads)
