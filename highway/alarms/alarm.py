"""One form for all alarms: on values and of silence, of this broker and of its gateways. Any thread may use it."""

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

from pydantic_core import from_json

from highway.broker.access.authorisation import ALARMS
from highway.mqtt.topics import matches

MISSING, SILENT, OK, UNWATCHED = "missing", "silent", "ok", "unwatched"
_STATES_OF_FIELD = ("above", "below", "equals", MISSING, OK)
_STATES_OF_SILENCE = (SILENT, OK, UNWATCHED)

# Below the prefix of a gateway, any client may have published anything. Real alarms stay far below these limits.
_MAX_TOPIC_BYTES = 1024
_MAX_PAYLOAD_BYTES = 64 * 1024
_MAX_TEXT_CHARS = 256
_TIMES_MS = range(-62_000_000_000_000, 253_000_000_000_000)  # the years that `datetime` has

Subject: TypeAlias = tuple[bytes, str]  # the topic of an alarm's messages, and its field


class Alarm(NamedTuple):
    """What a message says of a field or of a sensor's silence. It is stored with its fields in this order."""

    topic_name: bytes  # of the message, such as site7/$highway/alarms/cold/box
    field: str  # "" for silence
    state: str
    time_ms: int
    since_ms: int  # the first reading that counted; for silence, the last message
    value: Any = None
    limit: Any = None
    unit: str | None = None
    urgent: bool = False
    serial: int = 0  # tells alarms apart that have the same `since_ms`

    @classmethod
    def from_stored(cls, members: Sequence[Any]) -> "Alarm":
        """Return the alarm that `to_json` has made a list of."""
        topic, *others = members
        return cls(topic.encode(), *others)

    @property
    def subject(self) -> Subject:
        return self.topic_name, self.field

    @property
    def sensor(self) -> bytes:
        return sensor_of(self.topic_name)

    @property
    def is_open(self) -> bool:
        return self.state not in (OK, UNWATCHED)

    def continues(self, earlier: "Alarm") -> bool:
        """Return whether this message says an open alarm again, as the one does that ends `missing`."""
        return (self.state, self.since_ms) == (earlier.state, earlier.since_ms)


class Latest(NamedTuple):
    """The messages that make the state of a subject. `missing` ends no other alarm, and any other message ends it."""

    main: Alarm | None = None
    missing: Alarm | None = None

    @classmethod
    def of(cls, message: Alarm) -> "Latest":
        return cls(missing=message) if message.state == MISSING else cls(message)

    @classmethod
    def from_stored(cls, members: Sequence[Any]) -> "Latest":
        return cls(*(alarm and Alarm.from_stored(alarm) for alarm in members))

    def then(self, later: "Latest") -> "Latest":
        """Return the state after some more messages."""
        return Latest(later.main or self.main, later.missing)

    @property
    def open(self) -> list[Alarm]:
        return [alarm for alarm in self if alarm is not None and alarm.is_open]


def sensor_of(topic_name: bytes) -> bytes:
    """Return the topic that an alarm is about. That of a gateway's sensor has the gateway's prefix."""
    return topic_name.replace(ALARMS, b"", 1)


def selects(topic_filter: bytes, sensor: bytes) -> bool:
    """Return whether an operator's filter means a sensor. Here, `#` also stands for the topics that begin with `$`."""
    return topic_filter == b"#" or matches(topic_filter, sensor)


def parse_alarm(topic_name: bytes, payload: bytes) -> Alarm | None:
    """Return the alarm in a message; None if it has none."""
    if ALARMS not in topic_name or len(topic_name) > _MAX_TOPIC_BYTES or len(payload) > _MAX_PAYLOAD_BYTES:
        return None
    try:
        return _alarm_of(topic_name, from_json(payload, allow_inf_nan=False))
    except (ValueError, LookupError, TypeError):
        return None


def _alarm_of(topic_name: bytes, members: dict[str, Any]) -> Alarm | None:
    state, time_ms = members["state"], members["time_ms"]
    field, unit = members.get("field", ""), members.get("unit")
    since_ms = members.get("since_ms", time_ms) if field else members["last_ms"]
    value, limit = members.get("value"), members.get("limit")

    has_state = state in (_STATES_OF_FIELD if field else _STATES_OF_SILENCE)
    has_times = all(isinstance(one, int) and one in _TIMES_MS for one in (time_ms, since_ms))
    has_texts = isinstance(field, str) and isinstance(unit, str | None)
    has_single_values = not isinstance(value, dict | list) and not isinstance(limit, dict | list)
    if not (has_state and has_times and has_texts and has_single_values):
        return None
    urgent = members.get("urgent") is True
    return Alarm(
        topic_name, _short(field), state, time_ms, since_ms, _short(value), _short(limit), _short(unit), urgent
    )


def _short(value: Any) -> Any:
    return value[:_MAX_TEXT_CHARS] if isinstance(value, str) else value
