"""Collect the units of the values that a statement reads, and refuse the statement if it would mix them.

Each SenML record has its own unit, so all values are checked while they are read. Configured units cause only a warning,
because they are free text: `°C` and `degC` may be the same.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from highway.descriptions import Description
from highway.exporting.columns import SqlError
from highway.exporting.statements import Use, Uses
from highway.foundations.log_lines import rfc3339
from highway.readings import senml
from highway.readings.decoding import Column, FieldPath, FieldReader, fields_of
from highway.readings.runs import Run

from .plans import OpaqueError
from .shadows import MixtureError
from .statement import Sighting, Statement

type _Readers = dict[str, list[tuple[Column, FieldReader]]]  # by the name of a field

_MAX_UNITS = 8  # for each column; devices choose the units, and could send any number of them
_MAX_UNIT_CHARS = 40
_SELECT = "select one with --topic, --from and --until, or add --field pack=.:text and filter by that column"


class Units:
    """The units of the columns that one statement uses."""

    def __init__(
        self, uses: Uses, statement: Statement, columns: Sequence[Column], configured: dict[str, set[str]]
    ) -> None:
        """`configured` has the units that the topic entries give each column, by name."""
        self._uses = uses
        self._statement = statement
        self._columns = [column for column in columns if uses.of(column.name)]
        self._configured = configured
        self._packs = [one.name for one in columns if _has_units(one.path)]
        self._readers: dict[Description, tuple[_Readers, set[FieldPath]]] = {}
        self._first: dict[tuple[str, str, bytes], Sighting] = {}  # by column name, log and topic
        self._changed: set[tuple[str, str, bytes]] = set()  # the keys of `_first` that have had a second unit
        self._sightings: defaultdict[str, list[Sighting]] = defaultdict(list)  # by column name, like the following
        self._seen: defaultdict[str, set[str]] = defaultdict(set)
        self._judged: defaultdict[str, int] = defaultdict(int)  # the number of sightings at the last judgement
        self._shown: dict[str, set[str]] = {}  # the units in the result

    def add(self, log: str, description: Description, topics: Iterable[bytes], run: Run) -> None:
        """Note the units of readings, for the next `check`. `topics` has the topic of each."""
        readers, paths = self._readers_for(description)
        if not run.source.may_have_units(paths):
            return
        for topic, time_ms, sent in zip(topics, run.times, run.contents(), strict=False):
            content = senml.with_packs(sent)
            for column, reader in (one for name in _names_in(content) for one in readers.get(name, ())):
                unit = (reader.sent_unit(content) or "")[:_MAX_UNIT_CHARS]
                key = column.name, log, topic
                first = self._first.get(key)
                if unit and (first is None or (unit != first.unit and key not in self._changed)):
                    self._note(column, description, Sighting(log, topic, unit, time_ms))

    def check(self, *, is_last: bool = False) -> None:
        """Raise SqlError if the statement would mix units. Only with `is_last` do all readings so far count."""
        for name, sightings in self._sightings.items():
            # A judgement goes through all sightings, so during a scan it waits until they have grown tenfold.
            is_due = len(sightings) > self._judged[name] * (1 if is_last else 10)
            if is_due and len(self._seen[name]) > 1 and self._uses.of(name) != Use.READ:
                self._judged[name] = len(sightings)
                self._judge(name, sightings)

    def warnings(self) -> list[str]:
        """Return a warning for each column with several units. Call this after the last `check`."""
        advice = "make sure that the statement selects or converts them" if self._packs else _SELECT
        return [
            f"{_mixture(name, units)}; {advice if self._seen[name] else 'select one with --topic'}"
            for name in (column.name for column in self._columns)
            if len(units := self._shown.get(name, self._seen[name]) | self._configured.get(name, set())) > 1
        ]

    def _readers_for(self, description: Description) -> tuple[_Readers, set[FieldPath]]:
        if description not in self._readers:
            readers, paths = self._readers[description] = {}, set()
            for column in self._columns:
                field, reader = description.field(column.field), FieldReader(column.field, description)
                paths.update(reader.paths)
                for name in {column.field, *(field.paths if field else ())}:
                    readers.setdefault(name, []).append((column, reader))
        return self._readers[description]

    def _note(self, column: Column, description: Description, sighting: Sighting) -> None:
        key = column.name, sighting.log, sighting.topic
        first = self._first.setdefault(key, sighting)
        field = description.field(column.field)
        # An entry that names or converts the unit makes its topics comparable, but can't follow a change within one.
        is_described = field is not None and bool(field.unit or field.is_corrected)
        if first is not sighting:
            self._changed.add(key)
        elif is_described:
            return
        for one in (first, sighting) if is_described else (sighting,):
            self._sightings[column.name].append(one)
            if len(self._seen[column.name]) < _MAX_UNITS:
                self._seen[column.name].add(one.unit)

    def _judge(self, name: str, sightings: list[Sighting]) -> None:
        try:
            self._shown[name] = set(sorted(self._statement.units_shown(name, self._packs, sightings))[:_MAX_UNITS])
        except MixtureError as error:
            earlier, later = (sightings[number] for number in sorted(error.args))
            remedy = _SELECT if earlier.topic == later.topic else f"filter or group by topic, or {_SELECT}"
            place = f"{later.topic.decode(errors='replace')} has {later.unit} at {rfc3339(later.time_ms)}"
            raise SqlError(f"{_mixture(name, {earlier.unit, later.unit})}: {place}", remedy) from None
        except OpaqueError:
            named = self._uses.spellings.keys()
            is_used = name.lower() in named or self._statement.may_compute_with_any
            if is_used and named.isdisjoint(map(str.lower, self._packs)):
                why = "Highway can't check them in a statement with a CSV file, an INSERT, a recursive CTE or the like"
                raise SqlError(f"{_mixture(name, self._seen[name])}, and {why}", _SELECT) from None


def _has_units(path: FieldPath) -> bool:
    """Return whether a path is the whole payload or a record's unit, such as `0.u`. A plain `u` may be a voltage."""
    return not path or (len(path) > 1 and path[-2].isdecimal() and path[-1] in ("u", "bu"))


def _names_in(content: Any) -> Iterable[str]:
    """Return the names of a pack's records, or the fields of a payload in which packs may be nested."""
    return (isinstance(content, list) and senml.by_name(content)) or dict(fields_of(content))


def _mixture(name: str, units: set[str]) -> str:
    return f"{name} mixes the units {' and '.join(sorted(units))}"
