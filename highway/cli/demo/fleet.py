"""The demo's devices, which are ordinary MQTT clients. All that they report has really crossed a connection."""

import json
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager

from highway.cli.clients.mqtt_client import CommandClient, ConnectOptions
from highway.cli.console.exits import CommandError
from highway.cli.demo.sensors import SENSORS, SLEEPER, VALVE, Moment, Sensor
from highway.cli.demo.site import RECENT_TIMES_S

COMMAND_TOPIC = f"commands/{SLEEPER.name}"
_VALVE_TOPIC = f"{VALVE.topic}/set"
_RECEIPT_TOPIC = f"$highway/receipts/{_VALVE_TOPIC}"

# A cycle starts when the sleeper goes offline. A step takes about a second.
CYCLE_STEPS = 20
_COMMAND_STEPS = (2, 4, 6)
_WAKE_STEP = 10
_VALVE_WAKE_STEP = 15
_VALVE_COMMAND_STEP = 17  # soon after the valve has left, so that a command waits for most of the time
_STEPS_PER_READING = 5
_POLL_S = 0.01
_CATCH_UP_S = 1.0  # what arrives within this time after a reconnect is shown as missed
_MAX_SHOWN_BYTES = 200


class _Device:
    """A client that connects on demand, and outlasts a ban or a disconnect from the dashboard."""

    def __init__(
        self,
        name: str,
        address: tuple[str, int],
        report: Callable[[str], None],
        *,
        subscription: str = "",
        persistent: bool = False,
    ) -> None:
        self._options = ConnectOptions(*address, None, None, name)
        self._report = report
        self._subscription = subscription
        self._persistent = persistent
        self._client: CommandClient | None = None
        self._connection = ExitStack()
        self._last_failure = ""

    @property
    def is_online(self) -> bool:
        return self._client is not None

    def publish(self, topic: str, payloads: Iterable[bytes]) -> bool:
        """Publish with QoS 1, and return whether the broker has accepted all payloads."""
        with self._reporting_failure():
            client = self._client or self._connect()
            for payload in payloads:
                client.publish(topic, payload, qos=1, retain=False)
            client.settle()
            if client.refusal:
                raise CommandError(f"the broker refused a message: {client.refusal}")
            self._last_failure = ""
        return self.is_online

    def receive(self, within_s: float) -> Iterator[bytes]:
        """Yield the payloads that arrive within some seconds, if the device is online."""
        if self._client is not None:
            with self._reporting_failure():
                for message in self._client.messages(within_s):
                    yield bytes(message.payload)

    def disconnect(self) -> None:
        self._client = None
        self._connection.close()

    def _connect(self) -> CommandClient:
        client = CommandClient(self._options, clean_session=not self._persistent)
        self._client = self._connection.enter_context(client)
        if self._subscription:
            client.request(self._subscription, qos=1)
        return client

    @contextmanager
    def _reporting_failure(self) -> Iterator[None]:
        try:
            yield
        except CommandError as error:
            self.disconnect()
            if error.message != self._last_failure:
                self._report(f"{self._options.client_id}: {error.message}")
            self._last_failure = error.message


class Fleet:
    """The working sensors, and a controller that sends commands to the sleeper and the valve while they are offline."""

    def __init__(self, port: int, start_s: int, report: Callable[[str], None], *, host: str = "127.0.0.1") -> None:
        address = host, port
        self._start_s = start_s
        self._report = report
        self._sleeper = _Device(SLEEPER.name, address, report, subscription=COMMAND_TOPIC, persistent=True)
        self._valve = _Device(VALVE.name, address, report, subscription=_VALVE_TOPIC)
        self._controller = _Device("controller", address, report, subscription=_RECEIPT_TOPIC)
        self._sleeping = {SLEEPER: self._sleeper, VALVE: self._valve}
        self._devices = {
            sensor: self._sleeping.get(sensor) or _Device(sensor.name, address, report)
            for sensor in SENSORS
            if sensor.is_working
        }
        self._steps = 0
        self._commands = 0

    def start(self) -> None:
        """Connect the sensors, and publish their recent readings."""
        moments = [Moment(self._start_s, elapsed_s) for elapsed_s in (*RECENT_TIMES_S, 0)]
        for sensor, device in self._devices.items():
            device.publish(sensor.topic, map(sensor.reading, moments))
        self._valve.disconnect()

    def step(self) -> None:
        """Do what is due in the next second."""
        step = self._steps % CYCLE_STEPS
        self._steps += 1
        for payload in self._sleeper.receive(_POLL_S):
            self._report(f"{SLEEPER.name} gets a live command: {_shown(payload)}")
        for payload in self._controller.receive(_POLL_S):
            self._report(f"  the controller has a receipt: {_status_in(payload)}")
        if step == 0 and self._sleeper.is_online:
            self._sleeper.disconnect()
            self._report(f"{SLEEPER.name} goes offline for {_WAKE_STEP} seconds")
        elif step in _COMMAND_STEPS:
            self._send_command()
        elif step == _WAKE_STEP:
            self._wake()
        elif step == _VALVE_WAKE_STEP:
            self._wake_valve()
        if step == _VALVE_COMMAND_STEP or self._steps == 1:
            self._send_valve_command()
        if self._steps % _STEPS_PER_READING == 0:
            for sensor in self._devices:
                if sensor not in self._sleeping:
                    self._publish_reading(sensor)

    def close(self) -> None:
        for device in (self._controller, *self._devices.values()):
            device.disconnect()

    def _publish_reading(self, sensor: Sensor) -> bool:
        now = Moment(self._start_s, int(time.time()) - self._start_s)
        return self._devices[sensor].publish(sensor.topic, [sensor.reading(now)])

    def _send_command(self) -> None:
        self._commands += 1
        command = f"#{self._commands} {'open' if self._commands % 2 else 'close'} the vent"
        if self._controller.publish(COMMAND_TOPIC, [command.encode()]):
            self._report(f"  the controller sends: {command}")

    def _wake(self) -> None:
        if self._publish_reading(SLEEPER):
            self._report(f"{SLEEPER.name} is back online")
        for payload in self._sleeper.receive(_CATCH_UP_S):
            self._report(f"  {SLEEPER.name} gets a missed command: {_shown(payload)}")

    def _send_valve_command(self) -> None:
        command = "water for 5 minutes"
        if self._controller.publish(_VALVE_TOPIC, [command.encode()]):
            self._report(f"the controller leaves in {VALVE.name}'s mailbox: {command}")

    def _wake_valve(self) -> None:
        self._publish_reading(VALVE)
        for payload in self._valve.receive(_POLL_S):  # waiting commands precede the PUBACK of the reading
            self._report(f"{VALVE.name} wakes, and takes from its mailbox: {_shown(payload)}")
        self._valve.disconnect()


def _status_in(receipt: bytes) -> str:
    return str(json.loads(receipt)["status"])


def _shown(payload: bytes) -> str:
    text = payload[:_MAX_SHOWN_BYTES].decode(errors="replace")
    return f"{text}..." if len(payload) > _MAX_SHOWN_BYTES else text
