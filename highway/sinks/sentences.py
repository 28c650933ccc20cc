"""What a person reads: a sentence for each message, and a summary of many."""

import json
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple

from highway.broker.access.authorisation import ALARMS
from highway.log_lines import printable

MAX_LISTED = 20  # messages of each kind in a summary
MAX_PAYLOAD_CHARS = 1000
_MAX_NAME_CHARS = 200  # of a topic, a field or a value
_MAX_ALARM_BYTES = 256 * 1024  # it has a topic, which may take 64 KiB

# By the state of an alarm: its kind in a summary, and its sentence.
_SILENCE = {
    "silent": ("silent", "{sensor} is silent: its last message was at {last}."),
    "ok": ("sending again", "{sensor} sends again ({time})."),
    "unwatched": ("no longer watched", "{sensor} was silent, and is no longer watched ({time})."),
}
_VALUES = {
    "above": ("above a limit", "{sensor}: {field} is {value}, above the limit of {limit} ({time})."),
    "below": ("below a limit", "{sensor}: {field} is {value}, below the limit of {limit} ({time})."),
    "equals": ("at an alarm value", "{sensor}: {field} is {value}, which raises an alarm ({time})."),
    "ok": ("back to normal", "{sensor}: {field} is back to normal at {value} ({time})."),
    "unwatched": ("no longer watched", "{sensor}: {field} had an alarm, and is no longer watched ({time})."),
}
_NO_ALARM = "other"


class Sentence(NamedTuple):
    """One line about a message."""

    kind: str
    text: str


def sentence_of(topic_name: bytes, payload: bytes) -> Sentence:
    """Return what an alarm says, or else the topic and the payload."""
    # The alarms of a gateway have its prefix, as in site7/$highway/alarms/cold/box.
    prefix, marker, sensor = topic_name.partition(ALARMS)
    if marker and len(payload) <= _MAX_ALARM_BYTES:
        # Below a prefix, any client may have published anything.
        with suppress(ValueError, LookupError, TypeError, OverflowError, OSError, RecursionError):
            return _alarm(_name(prefix + sensor), json.loads(payload))
    return Sentence(_NO_ALARM, f"{_name(topic_name)}: {_payload(payload)}")


def _alarm(sensor: str, alarm: dict[str, Any]) -> Sentence:
    time = _time(alarm["time_ms"])
    if "field" not in alarm:
        kind, form = _SILENCE[alarm["state"]]
        return Sentence(kind, form.format(sensor=sensor, time=time, last=_time(alarm["last_ms"])))
    has_lost_its_rule = alarm["state"] == "ok" and alarm["value"] is None
    kind, form = _VALUES["unwatched" if has_lost_its_rule else alarm["state"]]
    field, unit = _line(str(alarm["field"]), _MAX_NAME_CHARS), alarm.get("unit") or ""
    value, limit = (_quantity(alarm.get(key), unit) for key in ("value", "limit"))
    return Sentence(kind, form.format(sensor=sensor, field=field, value=value, limit=limit, time=time))


def _time(milliseconds: int) -> str:
    """Return a time in the zone of this machine."""
    return datetime.fromtimestamp(milliseconds / 1000, UTC).astimezone().strftime("%Y-%m-%d %H:%M:%S %Z")


def _quantity(value: object, unit: str) -> str:
    # Ten digits hide the noise of arithmetic, and still tell a value from its limit.
    if isinstance(value, float):
        text = f"{value:.0f}" if 1e9 <= abs(value) < 1e16 else f"{value:.10g}"  # a meter's count needs no exponent
    else:
        text = json.dumps(value, ensure_ascii=False)
    return _line(f"{text} {unit}", _MAX_NAME_CHARS)


def _name(topic_name: bytes) -> str:
    return _line(topic_name.decode(errors="replace"), _MAX_NAME_CHARS)


def _payload(payload: bytes) -> str:
    # A character takes up to 4 bytes. `_line` drops one that is cut in two.
    beginning = payload[: 4 * (MAX_PAYLOAD_CHARS + 1)].decode(errors="replace")
    if "\ufffd" in beginning[:MAX_PAYLOAD_CHARS]:
        return f"({len(payload):,} bytes that are not text)"
    return _line(beginning, MAX_PAYLOAD_CHARS) or "(empty)"


def _line(text: str, max_chars: int) -> str:
    """Return a text as one line, so that it can't imitate other lines of a summary."""
    line = printable(" ".join(text[:max_chars].split()))
    return line + "…" if len(text) > max_chars else line


def about_the_broker(sentences: Sequence[str]) -> list[str]:
    """Return the broker's own sentences as one text, in ever shorter forms. The newest sentences stay."""
    lines = [_line(sentence, MAX_PAYLOAD_CHARS) for sentence in sentences]
    shorter = ([*lines[left_out:], f"Not listed: {left_out:,} earlier."] for left_out in range(1, len(lines)))
    return ["\n".join(form) for form in (lines, *shorter)]


class Summary:
    """Any number of sentences, in little memory: their number and the newest ones, by kind.

    So a single warm freezer is still listed among 500 silent sensors.
    """

    def __init__(self) -> None:
        self.count = 0
        self._counts: Counter[str] = Counter()
        self._newest: dict[str, deque[tuple[int, str]]] = defaultdict(lambda: deque(maxlen=MAX_LISTED))

    def add(self, sentence: Sentence) -> None:
        self.count += 1
        self._counts[sentence.kind] += 1
        self._newest[sentence.kind].append((self.count, sentence.text))

    def texts(self) -> list[str]:
        """Return the summary in ever shorter forms, for services that take little. A single sentence stays as it is."""
        longest = max(map(len, self._newest.values()))
        return [self._text(listed) for listed in range(longest, 0, -1)]

    def _text(self, listed: int) -> str:
        lines = [text for _, text in sorted(one for kind in self._newest.values() for one in list(kind)[-listed:])]
        if self.count == 1:
            return lines[0]
        if self.count > len(lines):
            lines.append(f"Not listed: {self.count - len(lines):,} more.")
        return "\n".join([self._headline(), "", *lines])

    def _headline(self) -> str:
        if self._counts.keys() == {_NO_ALARM}:
            return f"{self.count:,} messages"
        noun = "messages" if _NO_ALARM in self._counts else "alarms"
        kinds = ", ".join(f"{count:,} {kind}" for kind, count in self._counts.items())
        return f"{self.count:,} {noun}: {kinds}"
