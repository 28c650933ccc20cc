"""Forward readings over the worst link, with both brokers killed at random: `python -m tests.bridge.campaign 1000000 500`.

Devices publish to a gateway, whose bridge forwards everything to a central Highway through a proxy. Meanwhile the link is
cut, closed, stalled, left half-open or slowed down, and either broker is killed and started again. In the end, the central
broker must have each reading exactly once, and those of each device in order. The same holds for the commands that go
the other way, one for every 20 readings, although the gateway's session is ended at random. With the further argument
`mosquitto`, the central broker is mosquitto, which must have delivered each reading at least once.
"""

import contextlib
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

from tests.bridge.conftest import QUICK, Bridged
from tests.harness import packets5
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.fault_proxy import FaultProxy
from tests.harness.fork_server import ForkServer
from tests.harness.log_reader import read_log
from tests.harness.mosquitto import Mosquitto
from tests.harness.raw_client5 import RawClient5

CHUNK = 100  # readings of a publisher on their way at a time
PUBLISHERS = 20
READINGS_S = 1300.0  # so that a million readings take 20 minutes and meet hundreds of faults
READINGS_PER_COMMAND = 20
COMMAND_TOPICS = 7
CLIENT_ID = "site7"
SLOW_BYTES_S = 2048.0


class Campaign:
    """One run. It prints its seed, which makes the same faults again.

    With `mosquitto` as the central broker, a reading may arrive more than once.
    """

    def __init__(self, directory: Path, readings: int, devices: int, seed: int, *, mosquitto: bool = False) -> None:
        self.readings = readings
        self.commands = 0 if mosquitto else readings // READINGS_PER_COMMAND
        self.devices = devices
        self.random = random.Random(seed)
        self.faults: dict[str, int] = {}
        self._gateway = directory / "gateway"
        (directory / "central").mkdir()
        self._central: BrokerProcess | Mosquitto
        if mosquitto:
            self._central = Mosquitto(directory / "central", "site7/#")
        else:
            self._central = BrokerProcess(directory / "central", topics=[{"topic": "#", "log": "all"}])

    def run(self, *, seconds: float, pause_s: float) -> dict[str, int]:
        """Publish all readings within about `seconds`, and return the counts.

        A fault lasts `pause_s` seconds on average, and so does the time until the next one.
        """
        with contextlib.ExitStack() as stack:
            self._central.start()
            stack.callback(self._central.kill)
            proxy = stack.enter_context(FaultProxy(self._central.port))
            topics = [{"from": "plant/#", "to": "site7/%t"}, *["commands/# in 1"] * bool(self.commands)]
            gateway = Bridged(self._gateway, proxy.port, topics=topics, client_id=CLIENT_ID, **QUICK)
            gateway.process.start()
            stack.callback(gateway.process.kill)
            load = (gateway.process.port, self.readings, self.devices)
            publishers = [
                threading.Thread(
                    target=publish_readings, args=load, kwargs={"part": part, "seconds": seconds}, daemon=True
                )
                for part in range(PUBLISHERS)
            ]
            if self.commands:
                publishers.append(self._commander(gateway.process, seconds))
            for publisher in publishers:
                publisher.start()
            while any(publisher.is_alive() for publisher in publishers):
                self._fail(gateway.process, proxy)
                time.sleep(self.random.uniform(0, 2 * pause_s))
                proxy.slow_down(None)
                proxy.flow()
                time.sleep(self.random.uniform(0, 2 * pause_s))
            status = gateway.wait_until_sent(timeout=60 + self.readings / 1000)
            self._check_commands(gateway.process)
            return {**self.faults, "resent": status["resent"], "repeated": self._check()}

    def _commander(self, gateway: BrokerProcess, seconds: float) -> threading.Thread:
        """Return the thread that publishes the commands, once the gateway has a bookmark."""
        port = self._central.port
        with RawClient5.connected(port, "office") as office, RawClient5.connected(gateway.port, "machine") as machine:
            machine.subscribe(("commands/ready", 0))
            office.publish("commands/ready", b"0", retain=True)
            machine.message()  # it follows the SUBACK, or the message that follows that
        settings = {"seconds": seconds, "prefix": "commands"}
        return threading.Thread(
            target=publish_readings, args=(port, self.commands, COMMAND_TOPICS), kwargs=settings, daemon=True
        )

    def _check_commands(self, gateway: BrokerProcess) -> None:
        def stored() -> list[tuple[str, int]]:
            records = read_log(gateway.port, "commands/#")
            return [(record.topic, int(record.payload)) for record in records if record.topic != "commands/ready"]

        if self.commands:
            wait_until(lambda: len(stored()) >= self.commands, every=0.2, what="the last command")
            expected = [(f"commands/{number % COMMAND_TOPICS}", number) for number in range(self.commands)]
            assert stored() == expected, "commands are missing, repeated, or out of order"

    def _end_session(self, proxy: FaultProxy) -> None:
        proxy.refuse()
        RawClient5.connected(self._central.port, CLIENT_ID).close()

    def _fail(self, gateway: BrokerProcess, proxy: FaultProxy) -> None:
        faults: dict[str, Callable[[], object]] = {
            "cut": proxy.cut,
            "close": lambda: proxy.cut(reset=False),
            "strand": proxy.strand,
            "stall": proxy.stall,
            "refuse": proxy.refuse,
            "slow": lambda: proxy.slow_down(SLOW_BYTES_S),
            "kill the gateway": gateway.restart,
            "kill the central broker": lambda: self._restart_central(proxy),
        }
        if self.commands:
            faults["end the session"] = lambda: self._end_session(proxy)
        name = self.random.choice(list(faults))
        self.faults[name] = self.faults.get(name, 0) + 1
        faults[name]()

    def _restart_central(self, proxy: FaultProxy) -> None:
        if isinstance(self._central, Mosquitto):
            proxy.stall()  # the gateway gets no PUBACK for what its subscriber may not have
            self._central.settle()
        self._central.kill()
        proxy.refuse()  # until the subscriber of mosquitto is back
        self._central.start()
        proxy.flow()

    def _check(self) -> int:
        """Check what the central broker got, and return how many readings it got again."""
        found: dict[str, list[int]] = {}
        if isinstance(self._central, Mosquitto):
            self._central.settle()
            self._central.kill()
            messages = self._central.received
            self._central.start()
        else:
            messages = [(record.topic, record.payload) for record in read_log(self._central.port, "site7/#")]
        for topic, payload in messages:
            found.setdefault(topic, []).append(int(payload))
        for device in range(self.devices):
            expected = list(range(device, self.readings, self.devices))
            got = found.get(f"site7/plant/{device}", [])
            missing, extra = len(set(expected) - set(got)), len(got) - len(set(got))
            if isinstance(self._central, Mosquitto):
                got = list(dict.fromkeys(got))
            assert got == expected, f"device {device}: {missing} readings missing, {extra} repeated, or out of order"
        return len(messages) - self.readings


def publish_readings(
    port: int,
    readings: int,
    devices: int,
    form: bytes = b"%d",
    *,
    part: int | None = None,
    seconds: float = 0.0,
    prefix: str = "plant",
) -> None:
    """Publish numbers in `form`, and publish again what was not acknowledged when the broker was killed.

    A producer id and sequences make sure that the broker itself stores each reading once. With `part`, publish only the
    readings of every PUBLISHERS-th device. They are spread over `seconds`.
    """
    started = time.monotonic()
    name = f"devices-{part or 0}"
    numbers = [number for number in range(readings) if part in (None, number % devices % PUBLISHERS)]

    def packet(index: int) -> bytes:
        identity = [("highway-producer", name), ("highway-sequence", str(index))]
        topic, payload = f"{prefix}/{numbers[index] % devices}", form % numbers[index]
        return packets5.publish(topic, payload, qos=1, packet_id=index % CHUNK + 1, user_property=identity)

    done = 0
    while done < len(numbers):
        with (
            contextlib.suppress(OSError, AssertionError, TimeoutError),
            RawClient5.connected(port, name) as client,
        ):
            while done < len(numbers):
                chunk = range(done, min(done + CHUNK, len(numbers)))
                client.send(b"".join(map(packet, chunk)))
                for _ in chunk:
                    client.expect(0x40)
                done = chunk.stop
                time.sleep(max(0.0, started + seconds * done / len(numbers) - time.monotonic()))
        time.sleep(0.1)  # until the gateway is back


def main() -> None:
    words = [word for word in sys.argv[1:] if word != "mosquitto"]
    readings, devices = int(words[0]), int(words[1])
    seed = int(words[2]) if len(words) > 2 else random.SystemRandom().randrange(1 << 32)
    print(f"{readings} readings of {devices} devices, seed {seed}", flush=True)  # noqa: T201  what a run by hand says
    with tempfile.TemporaryDirectory() as directory, ForkServer() as BrokerProcess.fork_server:
        started = time.monotonic()
        campaign = Campaign(Path(directory), readings, devices, seed, mosquitto="mosquitto" in sys.argv)
        counts = campaign.run(seconds=readings / READINGS_S, pause_s=1.0)
        print(f"each arrived, and in order, after {time.monotonic() - started:.0f} s: {counts}")  # noqa: T201


if __name__ == "__main__":
    main()
