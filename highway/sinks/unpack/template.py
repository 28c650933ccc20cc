"""Build a reading's topic from the template `to`.

Placeholder values are percent-encoded, so they can't add a level or a wildcard, and different texts stay distinct.
"""

from collections.abc import Callable
from functools import lru_cache

from highway.broker.devices import MAX_TOPIC_BYTES
from highway.config.forwarders.unpack import SOURCE_LEVEL, placeholder_in
from highway.mqtt.topics import percent_encoded

OMITTED = object()  # a placeholder with this value is left out of the topic

_percent_encoded = lru_cache(4096)(percent_encoded)
_TOO_MANY_DIGITS = 10**MAX_TOPIC_BYTES
_TOO_LONG = f"the topic would have more than {MAX_TOPIC_BYTES} bytes"


class BadItemError(Exception):
    """One item of a message can't become a reading. The text says why, and quotes nothing of the message."""


class Template:
    """The parsed topic template of the `to` setting."""

    def __init__(self, text: str) -> None:
        # For each level: its text, its placeholder name if any, and the index of the source topic level that it copies
        # if any.
        self._levels: list[tuple[bytes, str | None, int | None]] = []
        for level in text.split("/"):
            name = placeholder_in(level)
            of_source = SOURCE_LEVEL.fullmatch(name or "")
            self._levels.append((level.encode(), name, int(of_source[1]) if of_source else None))

    def fill(self, source_levels: list[str], value_of: Callable[[str], object]) -> bytes:
        """Return the topic for the values of the placeholders. Raises BadItemError."""
        levels = []
        for fixed, name, number in self._levels:
            if name is None:
                levels.append(fixed)
                continue
            if number is None:
                value = value_of(name)
            elif number < len(source_levels):
                value = source_levels[number]
            else:
                value = None
            if value is not OMITTED:
                levels.append(_level(name, value))
        topic_name = b"/".join(levels)
        if len(topic_name) > MAX_TOPIC_BYTES:
            raise BadItemError(_TOO_LONG)
        return topic_name


def _level(name: str, value: object) -> bytes:
    if isinstance(value, bool):
        return b"true" if value else b"false"
    if isinstance(value, int):
        if abs(value) >= _TOO_MANY_DIGITS:
            raise BadItemError(_TOO_LONG)
        return b"%d" % value
    if not isinstance(value, str) or not value:
        raise BadItemError(f"{{{name}}} is missing, or is not a text, an integer or a boolean")
    if len(value) > MAX_TOPIC_BYTES:
        raise BadItemError(_TOO_LONG)
    return _percent_encoded(value)
