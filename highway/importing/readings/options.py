"""What the operator and the broker say about an import."""

from datetime import tzinfo
from typing import NamedTuple

from highway.descriptions import Description
from highway.readings.selection import Period


class Options(NamedTuple):
    """The flags of the command. The topic entry or the file decides what isn't set."""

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


class Target(NamedTuple):
    """The topic entry whose history gets the readings of a topic."""

    log: str
    description: Description
    free_bytes: int | None = None  # with more, a size limit would delete other readings
