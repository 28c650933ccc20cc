"""The loads whose bytecodes are counted. Each prepares a broker, and returns the work that is to be counted.

The preparation runs the same work once, or creates the sessions. What happens only once is therefore not counted.
"""

import random
from collections.abc import Callable

from tests.benchmarks.fleet import MISSED_COMMANDS, READINGS, Deliveries
from tests.benchmarks.fleet_clients import AT_ONCE, Client, Clients
from tests.benchmarks.peers import SERVICE
from tests.harness import packets
from tests.harness.raw_client import PUBACK, RawClient
from tests.harness.web_socket import WebSocket

__all__ = ["LOADS", "Load"]

NOISE = 20  # readings for each returning sensor

# The arguments are the clients of a new broker, and the number of messages, wakes or sensors.
Load = Callable[[Clients, int], Callable[[], None]]


def lone_message(clients: Clients, count: int) -> Callable[[], None]:
    """A publisher sends to its own subscriber. It sends the next message when the last is delivered and acknowledged."""
    deliveries = Deliveries()
    subscriber = clients.connect("reader", topic_filter="fleet/s0/cmd/#", user=SERVICE)
    subscriber.on_message = deliveries.in_order_from(0)
    publisher = clients.connect("s0")
    clients.serve_until_ready()

    def send(messages: int) -> None:
        for _ in range(messages):
            publisher.publish("fleet/s0/cmd/set", deliveries.payload(0, publisher.published + 1))
            clients.serve_until(lambda: publisher.published == publisher.acknowledged == subscriber.received)

    send(20)
    return lambda: send(count)


def first_reading(clients: Clients, count: int) -> Callable[[], None]:
    """Each connected sensor publishes its first reading, one sensor at a time. The topics have no subscribers."""
    sensors = [clients.connect(f"s{number}") for number in range(count + 1)]
    clients.serve_until_ready()

    def publish(some: list[Client]) -> None:
        for sensor in some:
            sensor.publish(f"fleet/{sensor.name}/telemetry", READINGS[0])
            clients.serve_until(lambda: sensor.published == sensor.acknowledged)  # noqa: B023

    publish([sensors.pop()])
    return lambda: publish(sensors)


def later_reading(clients: Clients, count: int) -> Callable[[], None]:
    """The same sensors publish their second readings."""
    publish = first_reading(clients, count)
    publish()
    return publish


def websocket_reading(clients: Clients, count: int) -> Callable[[], None]:
    """A client publishes readings over WebSocket, each in its own frame and read. The topic has no subscribers."""
    page = RawClient(clients.websocket_port)
    page.socket = WebSocket(page.socket)  # type: ignore[assignment]  # as much of a socket as is used
    page.login("s0")

    def send(messages: int) -> None:
        for _ in range(messages):
            page.send(packets.publish("fleet/s0/telemetry", READINGS[0], qos=1, packet_id=1))
            page.expect(PUBACK)

    def send_and_leave() -> None:
        with page:
            send(count)

    send(20)
    return send_and_leave


def wake(clients: Clients, count: int) -> Callable[[], None]:
    """Sensors connect to their sessions, subscribe again, publish a reading and leave, AT_ONCE at a time."""

    def publish(sensor: Client) -> None:
        sensor.publish(f"fleet/{sensor.name}/telemetry", READINGS[0])

    def wake_all() -> None:
        for number in range(count):
            clients.serve_until(lambda: clients.open < AT_ONCE)
            sensor = Client(clients, f"s{number}", topic_filter=f"fleet/s{number}/cmd/#", clean=False)
            sensor.on_ready, sensor.on_ack = publish, Client.disconnect
        clients.serve_until(lambda: not clients.open)

    wake_all()
    return wake_all


def returning_sensor(clients: Clients, count: int) -> Callable[[], None]:
    """Sensors that have missed commands among readings reconnect, AT_ONCE at a time. They get these, then a live one."""
    deliveries, chance = Deliveries(), random.Random(2)

    def commands(sequence: int) -> list[tuple[str, bytes]]:
        return [(f"fleet/s{number}/cmd/set", deliveries.payload(number, sequence)) for number in range(count)]

    for number in range(count):
        clients.connect(f"s{number}", topic_filter=f"fleet/s{number}/cmd/#", clean=False).on_ready = Client.disconnect
    service = clients.connect("service", user=SERVICE)
    clients.serve_until_ready()
    for sequence in range(1, MISSED_COMMANDS + 1):
        senders = chance.choices(range(count), k=count * NOISE // MISSED_COMMANDS)
        messages = commands(sequence) + [(f"fleet/s{number}/telemetry", chance.choice(READINGS)) for number in senders]
        chance.shuffle(messages)
        service.publish_all(messages)

    def return_all() -> None:
        for number in range(count):
            clients.connect(f"s{number}", clean=False).on_message = deliveries.in_order_from(number)
        clients.serve_until(lambda: len(deliveries.delays_ms) >= count * MISSED_COMMANDS)
        service.publish_all(commands(MISSED_COMMANDS + 1))
        clients.serve_until(lambda: len(deliveries.delays_ms) >= count * (MISSED_COMMANDS + 1))

    return return_all


LOADS: dict[str, Load] = {
    "message": lone_message,
    "first": first_reading,
    "later": later_reading,
    "websocket": websocket_reading,
    "wake": wake,
    "return": returning_sensor,
}
