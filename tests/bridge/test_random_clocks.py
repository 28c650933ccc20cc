"""Each run of a gateway has a random clock. A wrong one harms only what was stored while it was wrong."""

import asyncio
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from highway.bridge.bridge import Bridge
from highway.config.forwarders.bridges import BridgeSection
from highway.storage import Durability
from tests.broker.harness import HARNESSES, BrokerHarness
from tests.harness import packets, packets5
from tests.harness.clock import ManualClock
from tests.harness.fake_broker import FakeBroker
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

HOUR_S = 3600
DAY_S = 24 * HOUR_S
LIMIT_S = HOUR_S  # of retention, sessions, message expiry, the delay and `max_age`
RUNS = 7


@dataclass
class Stored:
    """What one run has stored: a session, and a message for each of the other limits."""

    name: bytes
    commit_ms: int
    true_ms: int
    is_right: bool  # the clock was right at the end of the run


class Gateway:
    """A broker on a machine whose clock is wrong by `error_s`."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.random = random.Random(seed)
        self.clock = ManualClock()
        self.clock.boot = "first"
        self._zero_ms = self.clock.now_ms()
        self.error_s = 0
        self.stored: list[Stored] = []
        self._is_measured = False  # the machine has stayed up since a run that had a right clock without a doubt
        self._choose_clock()
        names = ("kept", "late", "other")
        entries = tuple((f"{name}/#".encode(), name, Durability.SAFE) for name in names)
        self.harness = harness = BrokerHarness(
            directory, entries, clock=self.clock, delays={"late": LIMIT_S * 1000}, session_expiry_ms=LIMIT_S * 1000
        )
        harness.logs = [
            replace(log, retention_ms=LIMIT_S * 1000 if log.name == "kept" else None) for log in harness.logs
        ]
        harness.storage.change_logs(harness.logs)

    def true_ms(self) -> int:
        return self._zero_ms + round(self.clock.monotonic() * 1000)

    def set_error(self, error_s: int) -> None:
        self.clock.step(error_s - self.error_s)
        self.error_s = error_s

    def _choose_clock(self) -> None:
        hours, days = self.random.randrange(600, 20 * HOUR_S), self.random.randrange(3, 500) * DAY_S
        # After a boot, a clock that is some hours ahead can't be told from a longer stop.
        ahead = hours if self._is_measured else 10 * days
        self.set_error(self.random.choice([0, 0, -hours, -days, ahead, days, 60 - self.true_ms() // 1000]))

    def restart(self) -> None:
        harness = self.harness
        self._is_measured |= not self.error_s and not harness.storage.time.doubt
        last_ms = self.stored[-1].commit_ms
        if self.random.random() < 0.5:
            harness.broker.close()
            harness.storage.close()
        self.clock.advance(self.random.randrange(10, 1800))
        if self.random.random() < 0.6:
            self.clock.boot, self._is_measured = f"boot {len(self.stored)}", False
        self._choose_clock()
        harness.kill()
        assert harness.storage.time.now_ms() > last_ms

    def run(self) -> None:
        """Store something, and perhaps correct the clock."""
        harness, name = self.harness, str(len(self.stored))
        client = harness.connect5(name, clean_start=False, session_expiry_interval=LIMIT_S)
        for topic in ("kept/t", "late/t", "other/forwarded"):
            client.send(packets5.publish(topic, name.encode(), qos=1, packet_id=1))
        expiring = {"retain": True, "message_expiry_interval": LIMIT_S}
        client.send(packets5.publish(f"other/expiring/{name}", name.encode(), qos=1, packet_id=1, **expiring)).drop()
        commit_ms, true_ms = harness.storage.time.now_ms(), self.true_ms()
        self.pass_time(self.random.randrange(60, 900))
        self.check()
        if self.random.random() < 0.3:
            self.set_error(0)
            self.pass_time(120)
        self.stored.append(Stored(name.encode(), commit_ms, true_ms, is_right=not self.error_s))
        self.check()

    def pass_time(self, seconds: float) -> None:
        for _ in range(2):
            self.harness.advance(seconds / 2)

    def read(self, topic_filter: str) -> set[bytes]:
        peer = self.harness.connect("look").send(packets.subscribe(1, (topic_filter, 0)))
        payloads = set(peer.payloads())
        peer.drop()
        return payloads

    def young(self) -> dict[str, set[bytes]]:
        """Return the names that the broker takes for younger than the limit, by what the limit is for."""
        names = {one.name for one in self.stored}
        return {
            "retention": self.read("$replay/earliest/kept/#"),
            "session": {name for name in names if self.harness.broker.sessions.find(name.decode()) is not None},
            "expiry": self.read("other/expiring/#"),
            "expiry in the log": self.read("$replay/earliest/other/expiring/#"),
            "delay": names - self.read("$replay/earliest/late/#"),
        }

    def check(self, young: dict[str, set[bytes]] | None = None) -> None:
        time = self.harness.storage.time
        is_sure = not self.error_s and not time.doubt
        young = young or self.young()
        for one in (one for one in self.stored if one.is_right):
            assert abs(time.wall_ms(one.commit_ms) - one.true_ms) < 100, f"the date of run {one.name} has moved"
            age_s = (self.true_ms() - one.true_ms) / 1000
            for limit, names in young.items():
                is_for_client = limit.startswith("expiry")  # so the age by the clock counts, if that is the older one
                by_clock_s = age_s + self.error_s if is_for_client else 0
                if by_clock_s > LIMIT_S + 1:
                    assert one.name not in names, f"{limit}: run {one.name} comes {by_clock_s} s late by the clock"
                elif max(age_s, by_clock_s) < LIMIT_S - 1:
                    assert one.name in names, f"{limit}: run {one.name} counts as old after {age_s} s"
                elif is_sure and age_s > LIMIT_S + 1 and limit not in ("retention", "delay"):  # these go in order
                    assert one.name not in names, f"{limit}: run {one.name} counts as young after {age_s} s"

    async def forward(self, central: FakeBroker) -> set[bytes]:
        """Run a bridge until it has sent everything; return what has arrived."""
        topics = [{"from": "other/forwarded", "max_age": f"{LIMIT_S}s"}]
        section = BridgeSection(addresses=[f"127.0.0.1:{central.port}"], topics=topics, notifications="local")
        bridge = Bridge(self.harness.broker, "up", section, "up-directory")
        await self._wait_until(lambda: bridge.state == "connected" and not bridge.lag_records)
        closing = asyncio.ensure_future(bridge.close())
        await self._wait_until(closing.done)
        return set(central.received)

    async def _wait_until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                self.harness.settle()
                await asyncio.sleep(0.001)


@pytest.fixture(params=range(6))
def gateway(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Gateway]:
    gateway = Gateway(tmp_path, request.param)
    yield gateway
    HARNESSES[:] = [other for other in HARNESSES if other is not gateway.harness]
    gateway.harness.dispose()


@pytest.mark.sampled
def test_a_wrong_clock_harms_only_what_was_stored_while_it_was_wrong(gateway: Gateway) -> None:
    with FakeBroker() as central:
        asyncio.run(gateway.forward(central))  # the bridge gets its position
        gateway.run()
        for _ in range(RUNS - 1):
            gateway.restart()
            gateway.run()
        gateway.check({"max_age": asyncio.run(gateway.forward(central))})
    for _ in range(3):
        gateway.pass_time(LIMIT_S)
    assert not any(gateway.young().values()), "no clock may keep anything for longer than the broker runs"
