"""The demo's temporary broker, which starts with a week of readings in its logs."""

import asyncio
import errno
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from highway.broker.message import mark_no_publisher
from highway.cli.demo.sensors import DAY_S, HOUR_S, MINUTE_S, SENSORS, TOPIC_ENTRIES, Moment, Sensor
from highway.config import Settings, Source
from highway.embedding import Broker
from highway.errors import HighwayError
from highway.server.engines import close_storage, open_storage
from highway.storage import Durability
from highway.storage_access.callbacks import result_of

_INTERVAL_S = 5 * MINUTE_S
# The times of the past readings, relative to the start. Most are written straight to the logs. The sensors publish
# those of the last hour, because only published readings raise alarms.
_STORED_TIMES_S = range(-7 * DAY_S, -HOUR_S, _INTERVAL_S)
RECENT_TIMES_S = range(-HOUR_S, 0, _INTERVAL_S)

_USUAL_MQTT_PORT = 1883
_USUAL_HTTP_PORT = 8080
_HOST = "127.0.0.1"
_ANY_PORT = 0
_QOS = 1

type Address = tuple[str, int]

_CONFIGURATION = """\
data_dir: data
listeners:
  local: {{bind: "{mqtt[0]}", port: {mqtt[1]}}}
http: {{bind: "{http[0]}", port: {http[1]}}}
topics: topics.yaml
defaults: {{retention: 8d}}
storage: {{journal_file_bytes: 4MiB, reserve_bytes: 1MiB}} # small, because a temporary folder may be in memory
"""


@contextmanager
def demo_broker(start_s: int, mqtt: Address | None = None, http: Address | None = None) -> Iterator[Broker]:
    """Run a broker whose logs have the week before the Unix time `start_s`. Its files are deleted afterwards.

    An address that isn't given gets its usual port, or a free one. Raises HighwayError if a given one can't be used.
    """
    with tempfile.TemporaryDirectory(prefix="highway-demo-") as name, ExitStack() as stack:
        folder = Path(name)
        (folder / "topics.yaml").write_text(TOPIC_ENTRIES, encoding="utf-8")
        # Like `Broker`, ignore the environment, in which HIGHWAY__DATA_DIR could name a real broker's data.
        settings = Source(_configure(folder), environ={}).load()
        asyncio.run(_store_week(settings, start_s))
        try:
            file = _configure(
                folder, mqtt or _usual(_USUAL_MQTT_PORT, beside=http), http or _usual(_USUAL_HTTP_PORT, beside=mqtt)
            )
            broker = stack.enter_context(Broker(file))
        except HighwayError as error:
            if getattr(error.__cause__, "errno", None) != errno.EADDRINUSE:
                raise
            # Another program may have just taken a usual port.
            broker = stack.enter_context(Broker(_configure(folder, mqtt, http)))
        yield broker


def _configure(folder: Path, mqtt: Address | None = None, http: Address | None = None) -> Path:
    file = folder / "highway.yaml"
    free = _HOST, _ANY_PORT
    file.write_text(_CONFIGURATION.format(mqtt=mqtt or free, http=http or free), encoding="utf-8")
    return file


def _usual(port: int, *, beside: Address | None) -> Address:
    is_chosen = beside is not None and beside[1] == port
    return _HOST, _ANY_PORT if is_chosen else _port_if_free(port)


def _port_if_free(port: int) -> int:
    try:
        socket.create_server((_HOST, port)).close()
    except OSError:
        return _ANY_PORT
    return port


@dataclass
class _PastClock:
    """A clock that shows the time of the reading that is being stored."""

    unix_s: int

    def now_ms(self) -> int:
        return self.unix_s * 1000

    def monotonic(self) -> float:
        return self.unix_s


def _marks_of(sensor: Sensor) -> tuple[int, bytes]:
    """Return the flags and properties of a sensor's stored readings.

    A working sensor reports every few seconds, and its stored week is much coarser. That week is marked as having no
    publisher, so that the device list takes the sensor's interval from its live readings.
    """
    return mark_no_publisher(_QOS, b"") if sensor.is_working else (_QOS, b"")


async def _store_week(settings: Settings, start_s: int) -> None:
    """Store each reading with its own commit time, so that `$replay/2h` finds only the last two hours."""
    clock = _PastClock(start_s + _STORED_TIMES_S.start)
    storage = await open_storage(settings, asyncio.get_running_loop(), clock)
    try:
        for elapsed_s in _STORED_TIMES_S:
            moment = Moment(start_s, elapsed_s)
            clock.unix_s = moment.unix_s
            for sensor in SENSORS:
                if elapsed_s < sensor.fails_at_s:
                    flags, properties = _marks_of(sensor)
                    log = storage.logs[sensor.log]
                    log.append(
                        [sensor.topic.encode()], [flags], [properties], [sensor.reading(moment)], Durability.FAST
                    )
        await result_of(partial(storage.after, Durability.SAFE))
    finally:
        await close_storage(storage)
