"""The central brokers of the twin simulation, and the differences between them that the manual states."""

import atexit
import json
import tempfile
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple
from urllib.request import ProxyHandler, build_opener

from highway import Broker
from tests.bridge import peers, rabbitmq
from tests.harness.broker_process import SMALL_FILES, free_port, wait_until
from tests.harness.mosquitto import mosquitto_listener

# With its default window of 20, mosquitto 2.0.11 drops or holds back queued QoS 0 messages, also for the twin.
QUEUES_QOS_0 = ["queue_qos0_messages true", "max_inflight_messages 1000"]

_shared = ExitStack()


class Ports(NamedTuple):
    mqtt: int
    monitoring: int = 0  # of nats-server

    def wait_until_gone(self, client_id):
        """Wait until nats-server has noticed the end of a connection. What it sends in vain waits for `ack_wait`."""

        def is_gone():
            url = f"http://127.0.0.1:{self.monitoring}/connz?mqtt_client={client_id}"
            with build_opener(ProxyHandler({})).open(url) as answer:
                return not json.load(answer)["connections"]

        if self.monitoring:
            wait_until(is_gone)


class Centre(NamedTuple):
    make: str
    protocol: object  # of the bridge

    def __str__(self):
        return f"{self.make}, MQTT {self.protocol}"

    @property
    def is_known_highway(self):
        return self == ("highway", 5)  # MQTT 3.1.1 doesn't reveal the make

    @property
    def has_mqtt_5(self):
        return self.make != "nats-server"

    @property
    def qos_levels(self):
        return [0, 1] if self.make == "rabbitmq" else [0, 1, 2]

    @property
    def has_one_queue(self):
        """Whether a session's messages keep their order across its subscriptions."""
        return self.make in ("mosquitto", "highway")

    def copies(self, levels):
        """Return how many queues a message passes, if it matches subscriptions with these QoS levels."""
        return len(set(levels) if self.make == "rabbitmq" else levels)

    def inherited_levels(self, qos):
        """Return the QoS levels that an inherited subscription may have, for an item with `qos`."""
        drops_queue = self.make == "nats-server" and not qos  # when the bridge lowers the QoS
        return [0] if drops_queue else self.qos_levels

    def sends_retained(self, topic_filter):
        return self.make != "rabbitmq" or not {"+", "#"} & set(topic_filter)

    @property
    def renews_changed_subscriptions(self):
        """Whether a subscription with another Retain Handling or QoS counts as new, and brings its retained message."""
        return self == ("rabbitmq", 5)

    @property
    def clears_retain_flag(self):
        """Whether new messages lack RETAIN, so that a new bridge can't tell whether it has a retained message."""
        return self.protocol != 5 and self.make in ("rabbitmq", "nats-server")

    @contextmanager
    def running(self, folder, chance):
        """Yield its `Ports`. RabbitMQ is shared, so it may have the sessions and retained messages of an earlier seed."""
        if self.make == "highway":
            with Broker({"storage": SMALL_FILES}, data_dir=folder / "centre") as broker:
                yield Ports(broker.port)
        elif self.make == "mosquitto":
            with mosquitto_listener(folder, *chance.choice([QUEUES_QOS_0, []])) as port:
                yield Ports(port)
        elif self.make == "nats-server":
            ports = Ports(free_port(), free_port())
            with peers.running(self.make, folder, ports.mqtt, f'http: "127.0.0.1:{ports.monitoring}"'):
                yield ports
        else:
            yield Ports(_rabbitmq_port())


CENTRES = [
    Centre("mosquitto", 5),
    Centre("mosquitto", "3.1.1"),
    Centre("highway", 5),
    Centre("highway", "3.1.1"),
    Centre("rabbitmq", 5),
    Centre("rabbitmq", "3.1.1"),
    Centre("nats-server", "3.1.1"),
]


@cache
def _rabbitmq_port():
    port, folder = free_port(), _shared.enter_context(tempfile.TemporaryDirectory())
    _shared.enter_context(rabbitmq.running(Path(folder), port))
    return port


@atexit.register
def stop_shared_centres():
    _shared.close()
    _rabbitmq_port.cache_clear()
