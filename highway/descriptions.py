"""What the operator says that the topics of an entry send. `highway.readings` reads payloads accordingly."""

from typing import Any, NamedTuple, TypeAlias

SENML = "senml"  # as `readings`: the payload is a pack of RFC 8428
SENML_TIME = "bt"

Paths: TypeAlias = str | tuple[str, ...]  # one path, or several of which the first that is present counts


def as_paths(written: str | list[str]) -> Paths:
    """Return a path, or a list of paths, in a form that can be compared and hashed."""
    if isinstance(written, str):
        return written
    return written[0] if len(written) == 1 else tuple(written)


class DescribedField(NamedTuple):
    """A value in the payloads, under the operator's name."""

    name: str
    path: Paths
    kind: str  # float, integer, boolean or text
    unit: str | None = None
    scale: int | float | None = None
    valid: tuple[float, float] | None = None  # the lowest and the highest value, after `scale`

    @classmethod
    def from_json(cls, members: list[Any]) -> "DescribedField":
        """Return the field of `as_json`."""
        name, path, *others = members
        field = cls(name, as_paths(path), *others)
        return field if field.valid is None else field._replace(valid=(field.valid[0], field.valid[1]))

    def as_json(self) -> tuple[Any, ...]:
        """Return the field for JSON, without `scale` and `valid` unless it has one of them."""
        return self if self.is_adjusted else (self.name, self.path, self.kind, self.unit)

    @property
    def paths(self) -> tuple[str, ...]:
        """The paths, in the order in which they are tried."""
        return (self.path,) if isinstance(self.path, str) else self.path

    @property
    def is_adjusted(self) -> bool:
        """Whether a value may be read as another one than was sent."""
        return self.scale is not None or self.valid is not None


class TimeKeys(NamedTuple):
    """The keys that decide which readings a message has, and their timestamps."""

    path: Paths | None  # of `time_field`
    time_format: str | None
    time_zone: str | None
    readings: str | None

    @classmethod
    def from_json(cls, members: list[Any]) -> "TimeKeys":
        path, *others = members
        return cls(None if path is None else as_paths(path), *others)


class EarlierKeys(NamedTuple):
    """Time keys that an edit has replaced. `highway.readings.batched_readings` decides where they still apply."""

    keys: TimeKeys
    end: int  # the offset at which the log ended at the edit


class Description(NamedTuple):
    """The keys of a topic entry that describe its payloads. By default nothing is known about them."""

    fields: tuple[DescribedField, ...] = ()
    time_field: str | None = None
    time_format: str | None = None
    time_zone: str | None = None
    readings: str | None = None  # the path of the list in a message with several readings, or SENML
    only_changes: bool = False  # a value holds until the next one
    earlier: tuple[EarlierKeys, ...] = ()  # oldest first; only for a log with a history
    by_arrival: bool = False  # `alarm_time: arrival`: alarms and current values ignore the timestamps

    @classmethod
    def from_json(cls, members: dict[str, Any]) -> "Description":
        """Return the description of `as_json`. Raises TypeError or KeyError for other values."""
        fields = tuple(map(DescribedField.from_json, members["fields"]))
        earlier = tuple(EarlierKeys(TimeKeys.from_json(keys), end) for keys, end in members.get("earlier", ()))
        return cls(**members)._replace(fields=fields, earlier=earlier)

    def as_json(self) -> dict[str, Any]:
        """Return the description for JSON.

        Exports and alarms compare it with what they have stored, so keys that 0.4.0 lacks are left out unless they are set.
        """
        members = self._asdict() | {"fields": [field.as_json() for field in self.fields]}
        for key in ("only_changes", "earlier", "by_arrival"):
            if not members[key]:
                del members[key]
        return members

    @property
    def time_keys(self) -> TimeKeys:
        # `time_field` may be a name from `fields`.
        path = next((field.path for field in self.fields if field.name == self.time_field), self.time_field)
        return TimeKeys(path, self.time_format, self.time_zone, self.readings)

    @property
    def edited_at(self) -> int:
        """The offset below which messages were stored under `earlier` time keys."""
        return self.earlier[-1].end if self.earlier else 0

    def replacing(self, before: "Description", stored: range) -> "Description":
        """Return this description as the successor of another one, in a log that has the offsets `stored`.

        `earlier` changes only together with the time keys, because each change makes the history write blocks again.
        """
        if self.time_keys == before.time_keys:
            return self._replace(earlier=before.earlier)
        earlier = *before.earlier, EarlierKeys(before.time_keys, stored.stop)
        return self._replace(earlier=tuple(one for one in earlier if one.end > stored.start))

    def timed_by(self, time_field: str | None) -> "Description":
        """Return the description with the time field of a request, if any. The format is that of one field only."""
        if time_field in (None, self.time_field):
            return self
        timed = self._replace(time_field=time_field, time_format=None)
        # Older messages still have their list where it was.
        earlier = (EarlierKeys(timed.time_keys._replace(readings=keys.readings), end) for keys, end in self.earlier)
        return timed._replace(earlier=tuple(earlier))

    def field(self, name: str) -> DescribedField | None:
        """Return the field with this name, or else with this path."""
        named = [field for field in self.fields if field.name == name]
        return next(iter(named or (field for field in self.fields if name in field.paths)), None)


UNDESCRIBED = Description()


def entry_of(log: str) -> str:
    """Return the name under which a log is described. The logs of a `per_topic` entry share it."""
    return log.partition("/")[0]
