"""Build the timeline of a text or boolean field, which shows the field's value over time.

Each text gets a number, so that the reducers of numeric series can downsample the timeline too.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from .reducers import Reducer
from .values import CONVERTERS, is_missing, to_number, to_text

MAX_STATES = 1000  # a field with more distinct values is free text or an id
MAX_STATE_CHARS = 200


def is_state(value: Any) -> bool:
    """Return whether an untyped field's value belongs in a timeline: it is a boolean or a non-numeric text."""
    return isinstance(value, bool | str) and not is_missing(value) and to_number(value) is None


class StateTimeline:
    """The text or boolean values of one field over time. Empty if the field is numeric or exceeds MAX_STATES."""

    def __init__(self, reducer: Reducer) -> None:
        """`reducer` must only select points (no mean or sum), because the values are codes that stand for texts."""
        self.readings = 0  # the number of readings that have a state
        self._reducer: Reducer | None = reducer
        self._numbers: dict[str, int] = {}  # the number that stands for each text, counted from 0

    def __len__(self) -> int:
        """Return the estimated memory use, in units of about 200 bytes."""
        return 0 if self._reducer is None else len(self._reducer) + len(self._numbers)

    def add(self, times: Sequence[int], values: Sequence[Any], kind: str) -> None:
        """Add the values of a run as they were sent. `kind` is the field's type, a key of CONVERTERS."""
        if self._reducer is None:
            return
        if _are_numeric(values, kind):
            self._discard()
            return
        state_times, numbers = [], []
        for time_ms, value in zip(times, values, strict=True):
            if text := _text_of(value, kind):
                state_times.append(time_ms)
                numbers.append(self._numbers.setdefault(text[:MAX_STATE_CHARS], len(self._numbers)))
        if len(self._numbers) > MAX_STATES:
            self._discard()
        elif numbers:
            self.readings += len(numbers)
            self._reducer.add(state_times, numbers)

    def _discard(self) -> None:
        self.readings = 0
        self._reducer = None
        self._numbers.clear()

    def states(self) -> Iterator[tuple[str, int]]:
        """Yield (text, Unix time in ms) in the order of the times."""
        if self._reducer is not None:
            texts = list(self._numbers)
            for number, time_ms in self._reducer.points():
                yield texts[int(number)], time_ms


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
