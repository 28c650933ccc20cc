"""The settings of an import: the command's flags, and the target that the broker reports."""

from datetime import tzinfo
from typing import NamedTuple

from highway.descriptions import Description
from highway.readings.selection import Period


class Options(NamedTuple):
    """The command's flags. Unset options are taken from the topic entry, or detected in the file."""

    topic: str | None = None
    time_columns: tuple[str, ...] = ()
    time_format: str | None = None
    time_zone: tzinfo | None = None
    fields: tuple[tuple[str, str], ...] = ()  # (field, column)
    is_raw: bool = False
    decimal_mark: str | None = None
    encoding: str | None = None
    period: Period = Period()
    conditions: tuple[tuple[str, str], ...] = ()  # (column, value) for each --where
    replaces: bool = False


class TargetEntry(NamedTuple):
    """The topic entry whose history gets the readings of a topic."""

    log: str
    description: Description  # that of the topic, which may still depend on the time
