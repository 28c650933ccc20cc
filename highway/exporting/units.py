"""Keep a statement from computing with values of different units.

Each SenML record has its own unit, so all values are checked while they are read. Configured units cause only a warning,
because they are free text: `°C` and `degC` may be the same.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple, TypeAlias

from highway.descriptions import Description
from highway.foundations.log_lines import rfc3339
from highway.readings import senml
from highway.readings.decoding import Column, FieldPath, FieldReader, fields_of
from highway.readings.runs import Run

from .columns import SqlError
from .statements import Uses
from .topic_groups import Topic, TopicGroups

_Readers: TypeAlias = dict[str, list[tuple[Column, FieldReader]]]  # by the name of a field

_MAX_UNITS = 8  # for each column; devices choose the units, and could send any number of them
_MAX_UNIT_CHARS = 40
_SELECT = "select one with --topic, --from and --until, or add --field pack=.:text and filter by that column"


class _Sighting(NamedTuple):
    """A topic's first unit, or a value with another one."""

    topic: Topic
    first: str
    unit: str
    time_ms: int


class Units:
    """The units of the columns that one statement uses."""

    def __init__(
        self, uses: Uses, groups: TopicGroups, columns: Sequence[Column], configured: dict[str, set[str]]
    ) -> None:
        """`configured` has the units that the topic entries give each column, by name."""
        self._groups = groups
        self._columns = [column for column in columns if uses.of(column.name)]
        self._configured = configured
        # A statement that reads the packs, or their units, may separate the values itself.
        self._sees_units = uses.of("payload") or any(one.path[-1:] in ((), ("u",), ("bu",)) for one in self._columns)
        self._readers: dict[Description, tuple[_Readers, set[FieldPath]]] = {}
        self._of_topics: dict[tuple[str, str, bytes], str] = {}  # the first unit, by column name, log and topic
        self._of_groups: dict[tuple[str, str], str] = {}  # the first unit, by column name and group
        # By column name. The statement is examined only once a column has several units, which is rare.
        self._unjudged: defaultdict[str, list[_Sighting]] = defaultdict(list)
        self._seen: defaultdict[str, set[str]] = defaultdict(set)
        self._selected: defaultdict[str, set[str]] = defaultdict(set)  # those of the topics that the statement selects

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
                if unit and unit != self._of_topics.get(key):
                    self._note(column, description, key, unit, time_ms)

    def check(self) -> None:
        """Raise SqlError if the statement would compute with different units, among the readings so far."""
        for name in list(self._unjudged):
            if len(self._seen[name] | self._configured.get(name, set())) > 1:
                self._judge(name, self._unjudged.pop(name))

    def _readers_for(self, description: Description) -> tuple[_Readers, set[FieldPath]]:
        if description not in self._readers:
            readers, paths = self._readers[description] = {}, set()
            for column in self._columns:
                field, reader = description.field(column.field), FieldReader(column.field, description)
                paths.update(reader.paths)
                for name in {column.field, *(field.paths if field else ())}:
                    readers.setdefault(name, []).append((column, reader))
        return self._readers[description]

    def _note(
        self, column: Column, description: Description, key: tuple[str, str, bytes], unit: str, time_ms: int
    ) -> None:
        name, log, topic = key
        first = self._of_topics.setdefault(key, unit)
        field = description.field(column.field)
        # An entry that names or converts the unit makes its topics comparable, but can't follow a change within one.
        if first == unit and field is not None and (field.unit or field.is_corrected):
            return
        _extend(self._seen[name], first, unit)
        self._unjudged[name].append(_Sighting((log, topic.decode(errors="replace")), first, unit, time_ms))

    def _judge(self, name: str, sightings: list[_Sighting]) -> None:
        groups = self._groups.of(name, list({one.topic for one in sightings}))
        for topic, first, unit, time_ms in sightings:
            if topic not in groups:
                continue
            _extend(self._selected[name], first, unit)
            for group in () if self._sees_units else groups[topic]:
                other = first if first != unit else self._of_groups.setdefault((name, group), unit)
                if other != unit:
                    remedy = _SELECT if first != unit else f"group by topic, or {_SELECT}"
                    raise SqlError(
                        f"{_mixture(name, {other, unit})}: {topic[1]} has {unit} at {rfc3339(time_ms)}", remedy
                    )

    def warnings(self) -> list[str]:
        """Return a warning for each column with several units. Call this after all readings have passed `check`."""
        return [
            f"{_mixture(name, units)}; {_SELECT if self._selected[name] else 'select one with --topic'}"
            for name in (column.name for column in self._columns)
            if len(units := self._selected[name] | self._configured.get(name, set())) > 1
        ]


def _names_in(content: Any) -> Iterable[str]:
    """Return the names of a pack's records, or the fields of a payload in which packs may be nested."""
    return (isinstance(content, list) and senml.by_name(content)) or dict(fields_of(content))


def _extend(units: set[str], *more: str) -> None:
    if len(units) < _MAX_UNITS:
        units.update(more)


def _mixture(name: str, units: set[str]) -> str:
    return f"{name} mixes the units {' and '.join(sorted(units))}"
