"""Acknowledgements: a person has seen an open alarm, and needs no reminder. All nodes of a cluster know them.

    Q/ NUL <topic> NUL <state> NUL <field>        JSON: `since_ms` and `serial` of the alarm, and when it was acknowledged
    Q/ NUL <topic> NUL NUL <state> NUL <field>    JSON: that time again, and the name of the token that was used

The name has a key of its own, because 0.12.0 unpacks exactly three items. It counts only if the two times are equal.

A key is not deleted when its alarm clears, but with the next acknowledgement. A leftover key doesn't acknowledge the
next alarm of the same field, because that alarm has another `since_ms` or `serial`.

Owner: the event loop.
"""

from collections.abc import AsyncIterable, Callable

from pydantic_core import from_json, to_json

from highway.broker.access.urgent_state import UrgentState
from highway.broker.core import Core
from highway.foundations.stored_keys import ACKNOWLEDGEMENT
from highway.foundations.turns import in_steps

from .alarm import Alarm
from .duty import STEP_ALARMS


def _name_of(alarm: Alarm) -> str:
    return f"{alarm.topic_name.decode()}\0{alarm.state}\0{alarm.field}"


def _person_key_of(alarm: Alarm) -> str:
    return f"{alarm.topic_name.decode()}\0\0{alarm.state}\0{alarm.field}"


class Acknowledgements:
    """The stored acknowledgements. They can be added while the disk is full."""

    def __init__(self, core: Core) -> None:
        self._clock = core.clock
        self._state = UrgentState(core.storage, ACKNOWLEDGEMENT + b"\0")

    def time_of(self, alarm: Alarm) -> int | None:
        """Return when an open alarm was acknowledged, in Unix ms; None if it wasn't."""
        stored = self._state.get(_name_of(alarm))
        if stored is None:
            return None
        since_ms, serial, time_ms = from_json(stored)
        return int(time_ms) if (since_ms, serial) == (alarm.since_ms, alarm.serial) else None

    def person_of(self, alarm: Alarm) -> str | None:
        """Return who acknowledged an open alarm; None if nobody did, or if they had no named token."""
        stored = self._state.get(_person_key_of(alarm))
        if stored is None:
            return None
        time_ms, person = from_json(stored)
        return str(person) if time_ms == self.time_of(alarm) else None

    async def add(self, all_open: AsyncIterable[Alarm], is_meant: Callable[[Alarm], bool], person: str | None) -> int:
        """Acknowledge the open alarms that `is_meant` selects, and delete the acknowledgements of cleared alarms.

        Returns the number selected, including those already acknowledged, which keep their person. Raises StorageError.
        """
        # Listed before the first await, so that an acknowledgement from a concurrent request isn't deleted.
        outdated = set(self._state.names())
        now_ms, count = self._clock.now_ms(), 0
        values: dict[str, bytes | None] = {}
        async for alarm in all_open:
            outdated.discard(_name_of(alarm))
            outdated.discard(_person_key_of(alarm))
            if is_meant(alarm):
                count += 1
                if self.time_of(alarm) is None:
                    values[_name_of(alarm)] = to_json([alarm.since_ms, alarm.serial, now_ms])
                    if person is not None:
                        values[_person_key_of(alarm)] = to_json([now_ms, person])
            self._store(values, least=STEP_ALARMS)
        async for name in in_steps(outdated):
            values[name] = None
            self._store(values, least=STEP_ALARMS)
        self._store(values, least=1)
        return count

    def _store(self, values: dict[str, bytes | None], *, least: int) -> None:
        """Store `values` and empty the dict, if it has at least `least` entries."""
        if len(values) >= least:
            self._state.put(values)
            values.clear()
