"""The servers that a program works with, and the ways in which they refuse it."""

import json
import secrets

from tests.harness.access import add_users
from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.http import request
from tests.harness.raw_client5 import RawClient5
from tests.jetstream.server import NatsServer

LOG = "telemetry"  # of all topics below `highway/`
TOPIC = "highway/A1/telemetry"
TOPICS = [
    {"topic": "highway/#", "log": LOG},
    {"topic": "speeding/#", "log": "speeding"},
    {"topic": "jobs/#", "log": "jobs"},
    {"topic": "meter/#", "log": "meter", "history": "100y"},
]
_PERMISSIONS = {"publish", "subscribe", "replay", "fetch"}


class Broker(BrokerProcess):
    """A broker on which an acknowledged message survives a kill."""

    def __init__(self, directory, limits, settings):
        super().__init__(directory)
        self.http_port = free_port()
        self.token_file = directory / "token"
        self._topics = [entry | {"durability": "SAFE"} for entry in TOPICS]
        self._settings = {"topics": self._topics, "limits": limits, **settings}
        if "http" in settings:
            self._settings["http"] = {"port": self.http_port}
        self.write_config(self._settings)

    def refuse(self, what):
        """Refuse each "login", "subscription" or "message" until `admit`."""
        if what == "login":
            add_users(self.directory / "passwords", "somebody")
            changes = {"auth": {"password_file": str(self.directory / "passwords")}}
            if "http" in self._settings:
                self.token_file.touch(0o600)
                self.token_file.write_text(secrets.token_hex())
                changes["http"] = {"port": self.http_port, "token": {"file": str(self.token_file)}}
        else:
            allowed = {"publish"} if what == "subscription" else _PERMISSIONS - {"publish"}
            changes = {"auth": {"anonymous": True, "acl": [{"allow": sorted(allowed), "topic": "#"}]}}
            # Access rules don't apply to an import, but the broker refuses readings for a topic without a history.
            changes["topics"] = [{key: entry[key] for key in entry.keys() - {"history"}} for entry in self._topics]
        self._reload(self._settings | changes)

    def admit(self):
        # A reload can't remove the HTTP token. Only the program needs that port, and it has ended at the refusal.
        http = json.loads(self.config.read_text()).get("http")
        self._reload(self._settings | ({"http": http} if http else {}))

    def _reload(self, settings):
        self.write_config(settings)
        answer = request(self.data / "admin.sock", "/api/v1/reload", method="POST")
        assert answer.status == 200, answer.body

    def store(self, topic, payloads, qos=1):
        with RawClient5.connected(self.port, "") as client:
            for payload in payloads:
                assert client.publish(topic, payload, qos=qos) < 0x80

    def records(self, log):
        """Return the records of a log. The admin socket needs no permission."""
        answer = request(self.data / "admin.sock", f"/api/v1/logs/{log}/records?from=earliest")
        return [] if answer.status == 404 else answer.lines()

    def end(self):
        if self.process is not None:
            self.kill()


class Nats(NatsServer):
    """The server that `highway migrate` sends its messages to."""

    def refuse(self, what):
        if what == "login":
            self.restart_with('authorization { token: "a token that no program has" }')
        else:
            self.restart_with("max_payload: 2048")  # less than the last message

    def admit(self):
        self.restart_with("")
