"""Defines `Line`, a line in one of mosquitto's files, and `Report`, which collects notes and errors about lines."""

import re
from dataclasses import dataclass, field
from pathlib import Path

from highway.config.problems import MAX_PROBLEMS
from highway.errors import ConfigError
from highway.foundations.log_lines import printable

DECISIONS_HEADING = "Decide before the first start:"


@dataclass(frozen=True, slots=True)
class Line:
    """A configuration line. `str()` and `repr()` omit the value, because it may be a password."""

    file: Path
    number: int
    keyword: str
    value: str = field(default="", repr=False)

    @property
    def words(self) -> list[str]:
        """The words of the value, without a trailing comment. A `#` as the first word is a topic filter."""
        return re.split(r"\s#", self.value)[0].split()

    def __str__(self) -> str:
        return f"{self.file}:{self.number}: {self.keyword}".removesuffix(": ")


@dataclass(slots=True)
class Report:
    """What an import tells the operator. `notes` are differences from mosquitto, and `errors` prevent the import.

    `decisions` are the notes that the operator should act on before the first start.
    """

    notes: list[str] = field(default_factory=list)
    decisions: set[str] = field(default_factory=set)
    errors: list[str] = field(default_factory=list)
    _noted: set[str] = field(default_factory=set)

    def note(self, place: Line | Path, text: str) -> None:
        note = printable(f"{place}: {text}")
        if note not in self._noted:  # a role would otherwise repeat its note for each of its users
            self._noted.add(note)
            self.notes.append(note)

    def ask(self, place: Line | Path, text: str) -> None:
        """Add a note that needs a decision, because messages may be lost or clients locked out."""
        self.note(place, text)
        self.decisions.add(printable(f"{place}: {text}"))

    def split_notes(self) -> tuple[list[str], list[str]]:
        """Return the notes that only inform, and the notes that need a decision."""
        notes = dict.fromkeys(self.notes)
        information = [note for note in notes if note not in self.decisions]
        return information, [note for note in notes if note in self.decisions]

    def error(self, place: Line | Path, text: str) -> None:
        """Add an error. Raises ConfigError if there are too many to go on."""
        self.errors.append(printable(f"{place}: {text}"))
        if len(self.errors) >= MAX_PROBLEMS:
            self.fail_if_wrong()

    def refuse(self, line: Line, remedy: str) -> None:
        self.error(line, f"has no equivalent, and without it Highway would allow more than mosquitto; {remedy}")

    def fail_if_wrong(self) -> None:
        if self.errors:
            raise ConfigError(list(dict.fromkeys(self.errors)))
