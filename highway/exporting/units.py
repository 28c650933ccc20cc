"""Keep a statement from computing with values of different units.

Each SenML record has its own unit, so all values are checked while they are read. Configured units cause only a warning,
because they are free text: `°C` and `degC` may be the same.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

from highway.descriptions import Description
from highway.foundations.log_lines import rfc3339
from highway.readings import senml
from highway.readings.decoding import Column, FieldReader

from .columns import SqlError
from .statements import Use, Uses

_Readers: TypeAlias = dict[str, list[tuple[Column, FieldReader]]]  # by the name of a SenML record

_MAX_UNITS = 8  # for each column; devices choose the units, and could send any number of them
_MAX_UNIT_CHARS = 40
_SELECT = "select one with --topic, --from and --until, or add --field pack=.:text and filter by that column"


class Units:
    """The units of the columns that one statement uses."""

    def __init__(self, uses: Uses, columns: Sequence[Column], configured: dict[str, set[str]]) -> None:
        """`configured` has the units that the topic entries give each column, by name."""
        self._columns = [column for column in columns if uses.of(column.name)]
        self._configured = configured
        # A statement that reads the packs, or their units, may separate the values itself.
        sees_units = uses.of("payload") or any(one.path[-1:] in ((), ("u",), ("bu",)) for one in self._columns)
        self._guarded = set() if sees_units else {one.name for one in columns if Use.COMPUTED in uses.of(one.name)}
        self._sees_topics = bool(uses.of("topic") or uses.of("log"))
        self._readers: dict[Description, _Readers] = {}
        self._sent: defaultdict[str, set[str]] = defaultdict(set)  # by column name
        self._of_topics: dict[tuple[str, str, bytes], str] = {}  # the first unit, by column name, log and topic

    def check(self, log: str, description: Description, readings: Iterable[tuple[bytes, int, Any]]) -> None:
        """Check readings of the form (topic, Unix time in ms, parsed payload). Raises SqlError."""
        readers = self._readers_for(description)
        for topic, time_ms, content in readings if readers else ():
            if not isinstance(content, list):
                continue
            pack = senml.Pack(content)
            for column, reader in (one for name in senml.by_name(pack) for one in readers.get(name, ())):
                unit = (reader.sent_unit(pack) or "")[:_MAX_UNIT_CHARS]
                key = column.name, log, topic
                if unit and unit != self._of_topics.get(key):
                    self._add(column, description, key, unit, time_ms)

    def _readers_for(self, description: Description) -> _Readers:
        if description not in self._readers:
            readers = self._readers[description] = {}
            for column in self._columns:
                field = description.field(column.field)
                for name in {column.field, *(field.paths if field else ())}:
                    readers.setdefault(name, []).append((column, FieldReader(column.field, description)))
        return self._readers[description]

    def _add(
        self, column: Column, description: Description, key: tuple[str, str, bytes], unit: str, time_ms: int
    ) -> None:
        """Record a topic's first unit, or a change of it. Raises SqlError."""
        name, _, topic = key
        first = self._of_topics.setdefault(key, unit)
        field = description.field(column.field)
        # An entry that names or converts the unit makes its topics comparable, but can't follow a change within one.
        if first == unit and field is not None and (field.unit or field.is_corrected):
            return
        sent = self._sent[name]
        if len(sent) < _MAX_UNITS:
            sent.update((first, unit))
        if name in self._guarded and len(sent) > 1 and (first != unit or not self._sees_topics):
            where = f"{topic.decode(errors='replace')} has {unit} at {rfc3339(time_ms)}"
            remedy = _SELECT if first != unit else f"group by topic, or {_SELECT}"
            raise SqlError(f"{_mixture(name, sent)}: {where}", remedy)

    def warnings(self) -> list[str]:
        """Return a warning for each column with several units. Call this after all readings have passed `check`."""
        return [
            f"{_mixture(name, units)}; {_SELECT if self._sent[name] else 'select one with --topic'}"
            for name in (column.name for column in self._columns)
            if len(units := self._sent[name] | self._configured.get(name, set())) > 1
        ]


def _mixture(name: str, units: set[str]) -> str:
    return f"{name} mixes the units {' and '.join(sorted(units))}"
