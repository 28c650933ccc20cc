"""Build the timeline of a text or boolean field, which shows the field's value over time.

Each text gets a number, so that the reducers of numeric series can downsample the timeline too.
"""

from collections.abc import Iterator, Sequence
from itertools import compress
from typing import Any

from .reducers import Reducer
from .values import CONVERTERS, is_missing, to_number, to_text

MAX_STATES = 1000  # a field with more distinct values is free text or an id
MAX_STATE_CHARS = 200


def is_state(value: Any) -> bool:
    """Return whether an untyped field's value belongs in a timeline: it is a boolean or a non-numeric text."""
    return isinstance(value, bool | str) and not is_missing(value) and to_number(value) is None


class StateCodes:
    """Gives each state of a field a number, counted from 1."""

    def __init__(self) -> None:
        self._codes: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._codes)

    def encode(self, values: Sequence[Any], kind: str) -> list[int | None]:
        """Return the code of each value as it was sent, or None if it is no state. `kind` is a key of CONVERTERS."""
        texts = (_text_of(value, kind) for value in values)
        codes = self._codes
        return [None if text is None else codes.setdefault(text[:MAX_STATE_CHARS], len(codes) + 1) for text in texts]

    def texts(self) -> dict[float, str]:
        """Return the state of each code."""
        return {code: text for text, code in self._codes.items()}


class StateTimeline:
    """The text or boolean values of one field over time. Empty if the field is numeric or exceeds MAX_STATES."""

    def __init__(self, reducer: Reducer) -> None:
        """`reducer` must only select points (no mean or sum), because the values are codes that stand for texts."""
        self.readings = 0  # the number of readings that have a state
        self._reducer: Reducer | None = reducer
        self._codes = StateCodes()

    def __len__(self) -> int:
        """Return the estimated memory use, in units of about 200 bytes."""
        return 0 if self._reducer is None else len(self._reducer) + len(self._codes)

    def add(self, times: Sequence[int], values: Sequence[Any], kind: str) -> None:
        """Add the values of a run as they were sent. `kind` is the field's type, a key of CONVERTERS."""
        if self._reducer is None:
            return
        if _are_numeric(values, kind):
            self._discard()
            return
        codes = self._codes.encode(values, kind)
        numbers = [code for code in codes if code]
        if len(self._codes) > MAX_STATES:
            self._discard()
        elif numbers:
            self.readings += len(numbers)
            self._reducer.add(list(compress(times, codes)), numbers)

    def _discard(self) -> None:
        self.readings = 0
        self._reducer = None
        self._codes = StateCodes()

    def states(self) -> Iterator[tuple[str, int]]:
        """Yield (text, Unix time in ms) in the order of the times."""
        if self._reducer is not None:
            texts = self._codes.texts()
            for number, time_ms in self._reducer.points():
                yield texts[number], time_ms


def _are_numeric(values: Sequence[Any], kind: str) -> bool:
    """Return whether a field is numeric.

    Without a configured type, one number suffices, even among texts like `error`.
    """
    if kind == "json":
        return any(to_number(value) is not None for value in values)
    return kind not in ("text", "boolean")


def _text_of(value: Any, kind: str) -> str | None:
    if kind == "json" and not is_state(value):
        return None
    return to_text(CONVERTERS[kind](value))
