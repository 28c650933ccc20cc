"""Read stored messages, send them elsewhere, and try again after a failure.

Owner: the event loop.
"""

import asyncio
import contextlib
import logging
import time
import traceback
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import lru_cache
from itertools import islice
from typing import Any

from highway.broker import Broker
from highway.broker.logs.feed import Feed, messages_between
from highway.config.bridges import BridgeSection
from highway.config.sinks import SinkSection
from highway.errors import HighwayError, StorageError
from highway.storage import Record

from .filter_periods import MAX_CACHED_TOPICS, Selector
from .policy import Backoff
from .positions import Positions

logger = logging.getLogger("highway.bridge")

TICK_S = 1.0
CLOSE_TIMEOUT_S = 1.0
STEADY_S = 60.0  # a connection that lasted this long was no failed attempt
TOLERATED_LAG_S = 60.0  # beyond the expected lag; messages are sent in batches, so a few seconds are normal
MAX_FRUITLESS = 3  # connections in a row that deliver nothing, before the next address is tried
MAX_SHOWN_RUNS = 1000  # of offsets that are set aside
MAX_SHOWN_TOPICS = 100  # that wait
LASTING = ("expired", "skipped")  # counters of messages that the target lacks


@dataclass(slots=True)
class Counters:
    """Messages of one bridge or sink since the start; for those in `LASTING`, also before it."""

    acknowledged: int = 0
    expired: int = 0  # not sent because they are older than max_age, or than their Message Expiry Interval
    looped: int = 0  # not sent because they have crossed max_hops bridges
    received: int = 0  # from the other broker
    resent: int = 0
    skipped: int = 0  # set aside, or without a value that a sink requires
    unconverted: int = 0  # values that don't fit their column of a sink, and messages with none of its fields


class StoppedError(Exception):
    """The configuration has to change before the bridge can go on."""


class Forwarder(ABC):
    """A bridge or a sink. It continues at stored positions, and its connection is kept up."""

    kind = "bridge"  # in messages
    period_s = 0.0  # how long its own settings may hold a message back, such as until the next Parquet file

    def __init__(
        self,
        broker: Broker,
        name: str,
        section: BridgeSection | SinkSection,
        client_id: str,
        addresses: Sequence[str],
        selectors: Sequence[Selector],
    ) -> None:
        self.name = name
        self.section = section
        self.client_id = client_id
        self.state = "connecting"  # or connected, waiting, paused, off schedule, stopped
        self.error = ""  # why the last connection failed
        self.address = ""
        self.positions = Positions(broker, name, selectors, from_earliest=section.start == "earliest")
        self.positions.title = self.title
        self.counters = Counters(**self.positions.memory.counts)
        self.positions.counts = lambda: {result: getattr(self.counters, result) for result in LASTING}
        self._broker = broker
        self._addresses = addresses
        self._rate = 0.0  # acknowledged messages per second
        self._sampled = 0
        self._oldest_ms: int | None = None  # commit time of the oldest unsent message
        self._wake = asyncio.Event()
        self._is_reachable = False  # `_serve` sets it when the target has only failed because of one message
        self._least_pause_s = 0.0  # `_serve` sets it when the target asks for a pause
        self._probes = Backoff(*section.backoff)
        self._unblocked = 0  # topics up to the last tick
        self._is_closed = False
        self._restarting = asyncio.Lock()
        self._start()

    @property
    def title(self) -> str:
        """Return its kind and its name, for messages."""
        return f"{self.kind} {self.name}"

    def _start(self) -> None:
        self._task = self._broker.core.tasks.keep(self.title, self._run)

    async def _stop(self) -> None:
        while not self._task.done():  # the other side may not answer, or an error may replace the cancellation
            self._task.cancel()
            await asyncio.wait([self._task], timeout=CLOSE_TIMEOUT_S)

    async def close(self) -> None:
        async with self._restarting:
            self._is_closed = True
            await self._stop()
            self.positions.close()

    # Commands of the operator.

    async def retry(self) -> int:
        """Send all refused messages again, also those that were set aside; return their number. Raises StorageError."""
        await self.positions.look_for_logs()
        for track in self.positions.tracks:
            if track.refusals:
                track.refusals.aside.move_to(track.refusals.waiting)
                track.retry.send_everything()
        waiting = self.waiting
        self._probes.reset()
        self._wake.set()
        await self.positions.store_durably(self.positions.logs)  # otherwise, a crash would set them aside again
        return waiting

    async def seek(self, offsets: Mapping[Feed, int]) -> dict[str, int]:
        """Disconnect, and continue at other offsets; return them by log. Raises StorageError."""
        async with self._restarting:
            if self._is_closed:
                raise HighwayError(f"a reload has changed the {self.kind} {self.name}", "run the command again")
            await self._stop()
            moved = {}
            try:
                for feed in offsets.keys() & self.positions.logs.keys():
                    offset = moved[feed.log.name] = max(offsets[feed], feed.log.log_start_offset)
                    self.positions.seek(self.positions.logs[feed], offset)
                self._sought(list(moved))
                await self.positions.store_durably(offsets)
            finally:
                self.positions.rewind()
                self._start()
        return moved

    def _sought(self, logs: list[str]) -> None:
        """Note that the positions in some logs were moved, before they are stored."""
        logger.info("%s %s: the operator has moved the position in %d logs", self.kind, self.name, len(logs))

    def pause(self, *, is_paused: bool) -> None:
        """Disconnect until it is resumed, also after a restart; or connect again, also after it has stopped."""
        self.positions.memory.is_paused = is_paused
        self.positions.store_memory()
        if self.state == "stopped":
            self.state = "connecting"
        self._wake.set()
        self.positions.wake.set()

    # Connecting.

    async def _run(self) -> None:
        backoff = Backoff(*self.section.backoff)
        number = fruitless = 0  # of the address, and of its connections in a row that delivered nothing
        while True:
            if not self._is_wanted():
                await self._sleep(TICK_S)
                continue
            self.address = self._addresses[number]
            before, started = self.counters.acknowledged, time.monotonic()
            has_failed = await self._attempt()
            was_connected = self.state == "connected"
            has_worked = self.counters.acknowledged > before or self._is_reachable
            if not has_failed or has_worked or time.monotonic() - started > STEADY_S:
                backoff.reset()
                number = fruitless = 0
            else:
                # A single reset is no reason to leave an address.
                fruitless += self.lag_records > 0
                if not was_connected or fruitless >= MAX_FRUITLESS:
                    number, fruitless = (number + 1) % len(self._addresses), 0
            if has_failed:
                delay_s = backoff.pause_s(grows=was_connected or number == 0)  # after all addresses had their turn
                delay_s = max(delay_s, self._least_pause_s)
                self.state = "waiting"
                where = f"{self.kind} {self.name}: {self.address}"
                logger.warning("%s: %s; next attempt in %.1f s", where, self.error, delay_s)
                await self._sleep(delay_s)

    async def _attempt(self) -> bool:
        """Serve one connection; return whether it has failed, so that another one must follow."""
        self.state = "connecting"
        self._is_reachable = False
        self._least_pause_s = 0.0
        try:
            await self._serve()
        except StoppedError as error:
            self.state, self.error = "stopped", str(error)
            logger.error("%s %s stopped: %s", self.kind, self.name, error)
        except HighwayError as error:
            self.error = str(error)
            traceback.clear_frames(error.__traceback__)  # they refer to the tasks, and a task to this error
            return True
        except Exception as error:  # noqa: BLE001  the answer of one address may cause it, so the next one gets its turn
            self.error = f"internal error ({type(error).__name__})"  # notifications quote it, so without the text
            self._broker.core.tasks.report(self.title, error, again_in_s=self.section.backoff[-1] / 1000)
            return True
        finally:
            self.positions.rewind()
        return False

    @abstractmethod
    async def _serve(self) -> None:
        """Connect, and forward until it is no longer wanted. Raises HighwayError if the connection fails."""

    async def _sleep(self, seconds: float) -> None:
        """Wait for some seconds, or until the bridge is paused or resumed."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wake.wait()
        self._wake.clear()

    def _is_wanted(self) -> bool:
        """Return whether there should be a connection; otherwise set the state that says why not."""
        if self.positions.memory.is_paused:
            self.state = "paused"
        elif self.state != "stopped" and not self._is_scheduled():
            self.state = "off schedule"
        else:
            return self.state != "stopped"
        return False

    def _is_scheduled(self) -> bool:
        return True

    # Watching.

    async def tick(self) -> None:
        """Look for new logs and deleted messages, store the positions, and measure. Call it once a second."""
        with contextlib.suppress(StorageError):  # the next connect reports it
            await self.positions.look_for_logs()
        for track in self.positions.tracks:
            track.count_deleted()
        self.positions.store()
        self.positions.retry_unreadable()
        self._probe()
        rate = (self.counters.acknowledged - self._sampled) / TICK_S
        self._sampled = self.counters.acknowledged
        self._rate += (rate - self._rate) / 5
        behind = (track for track in self.positions.tracks if track.lag)
        times = [await track.oldest_ms() for track in islice(behind, 100)]
        self._oldest_ms = min((found for found in times if found is not None), default=None)

    def sends(self, topic_name: bytes) -> bool:
        """Return whether the messages on a topic are forwarded."""
        return any(selector.selects(topic_name) for selector in self.positions.selectors)

    async def before_deletion(self, feed: Feed, end: int) -> None:
        """Look at the unsent messages below `end`, so that `lost` won't count those on other topics."""
        with contextlib.suppress(StorageError):  # then it counts all of them
            await self.positions.look_for_logs()
            if track := self.positions.logs.get(feed):
                track.count_deleted()
                for reader in list(track.ranges):
                    await reader.examine(end, lru_cache(MAX_CACHED_TOPICS)(self.sends), self._is_too_old)

    def _is_too_old(self, record: Record) -> bool:  # noqa: ARG002
        """Return whether a forwarded message would be dropped because of its age, if it were read now."""
        return False

    def _probe(self) -> None:
        """Try the blocked topics again when that is due."""
        blocked = [track for track in self.positions.tracks if track.refusals.blocked]
        before, self._unblocked = self._unblocked, sum(track.refusals.unblocked for track in blocked)
        if not blocked or self._unblocked != before:
            self._probes.reset()
        if blocked and self._probes.is_due():
            for track in blocked:
                track.retry.probe()

    @property
    def waiting(self) -> int:
        """Return how many messages wait, because the target refuses their topics."""
        return sum(len(track.refusals.waiting) for track in self.positions.tracks)

    @property
    def set_aside(self) -> int:
        """Return how many messages are set aside."""
        return sum(len(track.refusals.aside) for track in self.positions.tracks)

    @property
    def is_failing(self) -> bool:
        """Return whether its last attempt has failed, and it keeps trying."""
        return bool(self.error) and self.state in ("connecting", "connected", "waiting")

    def refusal(self) -> str:
        """Return what holds messages back although there is a connection; "" if there is nothing."""
        for reader, error in self.positions.unreadable.items():
            return f"log {reader.track.source.name} can't be read: {error}"
        for each in self._waiting_topics():
            return f"messages on {each['topic']!r} wait: {each['reason']}"
        return ""

    def _waiting_topics(self) -> Iterator[dict[str, Any]]:
        for track in self.positions.tracks:
            for topic_name, offset in track.refusals.blocked.items():
                topic = topic_name.decode(errors="replace")
                yield {"log": track.source.name, "topic": topic, "from": offset, "reason": track.refusals.reason}

    def _set_aside_offsets(self) -> Iterator[dict[str, Any]]:
        for track in self.positions.tracks:
            for first, last, reason in track.refusals.aside.runs():
                yield {"log": track.source.name, "from": first, "to": last, "reason": reason}

    @property
    def lag_records(self) -> int:
        """Return how many messages are not forwarded yet."""
        return sum(track.lag for track in self.positions.tracks)

    @property
    def lag_seconds(self) -> float:
        """Return the age of the oldest of these messages."""
        if self._oldest_ms is None or not self.lag_records:
            return 0.0
        return self._broker.core.storage.time.age_ms(self._oldest_ms) / 1000

    @property
    def expected_lag_s(self) -> float:
        """Return the highest `lag_seconds` that the configuration explains: the period, plus the `delay` of a log."""
        delay_ms = max((feed.delay_ms for feed in self.positions.logs), default=0)
        return self.period_s + delay_ms / 1000

    @property
    def max_lag_s(self) -> float:
        """Return the highest `lag_seconds` that needs no attention."""
        return self.expected_lag_s + TOLERATED_LAG_S

    def results(self) -> dict[str, int]:
        """Return the number of messages by what happened to them."""
        return {**asdict(self.counters), "lost": self.positions.lost}

    def status(self) -> dict[str, Any]:
        """Return the state for the HTTP API."""
        lag = self.lag_records
        lag_bytes = 0  # an estimate, with the average size of the messages in each log
        for feed, track in self.positions.logs.items():
            track.count_deleted()  # what has left the lag must be in `lost`
            log = feed.log
            messages = messages_between(log, log.log_start_offset, log.log_end_offset)
            lag_bytes += track.lag * (log.stored_bytes + log.journal_bytes) // max(1, messages)
        return {
            "bridge": self.name,
            "kind": self.kind,
            "state": self.state,
            "address": self.address,
            "client": self.client_id,
            "error": self.error or self.refusal() or None,
            "lag_records": lag,
            "lag_seconds": round(self.lag_seconds, 3),
            "lag_bytes": lag_bytes,
            "rate": round(self._rate, 1),
            "catch_up_seconds": round(lag / self._rate, 1) if lag and self._rate >= 1 else None,
            **self.results(),
            "waiting": self.waiting,
            "set_aside": self.set_aside,
            "waiting_topics": list(islice(self._waiting_topics(), MAX_SHOWN_TOPICS)),
            "set_aside_offsets": list(islice(self._set_aside_offsets(), MAX_SHOWN_RUNS)),
            "logs": [
                {"log": track.source.name, "position": reader.position, "end": reader.visible_end, "lag": reader.lag}
                for track in sorted(self.positions.logs.values(), key=lambda track: track.source.name)
                for reader in track.ranges
            ],
        }
