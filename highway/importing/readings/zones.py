"""Find the time zone of a file's timestamps, and convert them to Unix time.

An abbreviation never selects a zone, because CST is used in Chicago, Havana and Shanghai. The abbreviation is only
checked against the zone that the operator or the header has named.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import cache
from zoneinfo import ZoneInfo, available_timezones

from highway.readings.times import zone_named

from .table import UnusableFileError, quoted

_OFFSET = r"(?P<sign>[+-])(?P<hours>\d\d?)(?::?(?P<minutes>\d\d))?"
_FIXED_ZONE = re.compile(rf"(?:UTC|GMT|Z)? ?(?:{_OFFSET})?", re.IGNORECASE)
_OFFSET_IN_HEADER = re.compile(
    r"(?<![a-z])(UTC|GMT)(?![a-z])( ?[+-][01]?\d(:?[0-5]\d)?)?|(?<=[(\[])[+-][01]\d:?[0-5]\d(?=[)\]])", re.IGNORECASE
)
_NAME_IN_HEADER = re.compile(r"[a-z]+(?:/[\w+-]+)+|(?<=[(\[])\w{5,}(?=[)\]])", re.IGNORECASE)
_ABBREVIATION = re.compile(r"(?<![a-z])(?:[a-z]{1,3}t|mes?z|msk|wib|wita)(?![a-z.]|-zeit)", re.IGNORECASE)
# These have the shape of an abbreviation, but in a header they are ordinary words or just mean "local time".
_NOT_A_ZONE = re.compile(r"DS?T|L[DS]?T|[TU]T|INT|LAST|OUT|SENT|TEXT|[Cc]at|[Ee]at|[Ii]st|[Mm]et|[Ww]es?t")
# Matches zone abbreviations that probably name a measurement instead: those that begin a longer name, as in `WET_TIME`,
# and SST outside brackets, which means sea surface temperature far more often than Samoa's zone.
_MEASUREMENT = re.compile(r"(?:CAT|EAT|MET|WES?T|Est)[ _-][A-Za-z]|(?<![(\[])(?i:SST)")
# Local meanings that tzdata lacks, as hours from UTC: Arabia, Bangladesh and Singapore Standard Time.
_OTHER_MEANINGS = {"AST": 3, "BST": 6, "SST": 8}
_GERMAN_ABBREVIATIONS = {"MEZ": "CET", "MESZ": "CEST"}
_REFERENCE_YEAR = 2024  # the abbreviations in use during this year count as known
_ASK_FOR_ZONE = "name the zone with --time-zone, such as Europe/Berlin, or +01:00 if the offset never changes"


def zone_written(text: str) -> tzinfo:
    """Return the zone for a name, or for an offset such as +01:00. Raises ValueError."""
    return _fixed_zone(text) or zone_named(text)


def zone_or_abbreviation(text: str) -> tuple[tzinfo | None, str | None]:
    """Parse the zone in a timestamp: (zone, None) for UTC or an offset, (None, "CET") for CET. Raises ValueError."""
    if not text:
        return None, None
    if zone := _fixed_zone(text):
        return zone, None
    if text.isalpha() and (text.isupper() or _ABBREVIATION.fullmatch(text)):
        return None, text
    raise ValueError(text)


def _fixed_zone(text: str) -> tzinfo | None:
    found = _FIXED_ZONE.fullmatch(text)
    if found is None:
        return None
    offset = timedelta(hours=int(found["hours"] or 0), minutes=int(found["minutes"] or 0))
    return timezone(-offset if found["sign"] == "-" else offset)


class FileZone:
    """The zone of the timestamps that have no UTC offset: from --time-zone, the header or the entry, or else UTC."""

    def __init__(self, chosen: tzinfo | None, time_columns: Sequence[str], entry_zone: str | None) -> None:
        header = " ".join(time_columns)
        in_header = _zone_in_header(header)
        self.zone = chosen or in_header or zone_named(entry_zone)
        self.is_used = False
        self.overridden_label: str | None = None  # an abbreviation in the header that contradicts --time-zone
        self._is_chosen = chosen is not None
        self._is_named = bool(chosen or in_header or entry_zone)
        self._unchecked_label = None if in_header else _label_in_header(header)
        self._unknown_by_offset: dict[timedelta | None, str] = {}

    def meanings_ms(self, moment: datetime, abbreviation: str | None) -> tuple[int, int]:
        """Return the earlier and the later Unix time that a timestamp may mean. Raises UnusableFileError.

        The two times differ only in the hour that is repeated when daylight saving time ends.
        """
        if moment.tzinfo is not None:
            time_ms = round(moment.timestamp() * 1000)
            return time_ms, time_ms
        self.is_used = True
        meanings = [moment.replace(tzinfo=self.zone), moment.replace(tzinfo=self.zone, fold=1)]
        if abbreviation:
            meanings = [local for local in meanings if self._fits(abbreviation, local)]
            if not meanings:
                raise self._unclear_zone(f"{quoted(abbreviation)} at {moment}")
        elif self._unchecked_label:
            self._check_header(self._unchecked_label, moment.year)
            self._unchecked_label = None
        first_ms = round(meanings[0].timestamp() * 1000)
        second_ms = round(meanings[-1].timestamp() * 1000)
        if second_ms < first_ms:
            what = f"the time {moment} doesn't exist in {self.zone}, because summer time began"
            fixed = f"only if the logger ignores summer time all year, add --time-zone={meanings[0]:%z}"
            raise UnusableFileError(what, f"correct or delete the row; {fixed}")
        return first_ms, second_ms

    def _check_header(self, label: str, year: int) -> None:
        """Check that the header's zone label fits `zone` in winter or in summer.

        One season suffices, because a header says CET above summer rows too. A mismatch raises UnusableFileError,
        unless the zone comes from --time-zone.
        """
        if _canonical(label) in _known_offsets():
            fits = any(self._fits(label, local) for local in _seasons(year, self.zone))
        else:
            fits = self.zone is not UTC
        if fits:
            return
        if not self._is_chosen:
            raise self._unclear_zone(f"{quoted(label)} in the header")
        self.overridden_label = label

    def _fits(self, abbreviation: str, local: datetime) -> bool:
        """Return whether an abbreviation can stand for the named zone at the time `local`."""
        if not self._is_named:
            return False
        abbreviation = _canonical(abbreviation)
        own = (local.tzname() or "").upper()
        if own.isalpha() and own != "UTC":
            return abbreviation == own
        # Fixed offsets and zones such as Asia/Singapore have no abbreviation in tzdata, so compare the offsets.
        offset = local.utcoffset()
        if abbreviation in _known_offsets():
            return offset in _known_offsets()[abbreviation]
        # Accept one unknown abbreviation per non-zero offset. A second one suggests that the file has a daylight saving
        # change that the zone lacks.
        return bool(offset) and self._unknown_by_offset.setdefault(offset, abbreviation) == abbreviation

    def _unclear_zone(self, label: str) -> UnusableFileError:
        problem = f"doesn't fit the time zone {self.zone}" if self._is_named else "doesn't identify a time zone"
        return UnusableFileError(f"{label} {problem}", _ASK_FOR_ZONE)


def _zone_in_header(header: str) -> tzinfo | None:
    """Return the zone of a header such as `time (Europe/Berlin)` or `Time, GMT+01:00`."""
    for name in _NAME_IN_HEADER.findall(header):
        if known := _zone_names().get(name.lower()):
            return ZoneInfo(known)
    found = _OFFSET_IN_HEADER.search(header)
    return None if found is None else _fixed_zone(found[0])


def _label_in_header(header: str) -> str | None:
    """Return the part of a header that refers to a zone without identifying it: an abbreviation or a misspelt name."""
    for found in _ABBREVIATION.finditer(header):
        word = found[0]
        if _NOT_A_ZONE.fullmatch(word) or _MEASUREMENT.match(header, found.start()):
            continue
        stands_out = word.isupper() and (f"({word})" in header or f"[{word}]" in header)
        if stands_out or _canonical(word) in _known_offsets():
            return word
    for found in _NAME_IN_HEADER.finditer(header):
        area, slash, _ = found[0].lower().partition("/")
        if slash and any(name.startswith(area + slash) for name in _zone_names()):
            return found[0]
    return None


def _canonical(abbreviation: str) -> str:
    return _GERMAN_ABBREVIATIONS.get(abbreviation.upper(), abbreviation.upper())


def _seasons(year: int, zone: tzinfo) -> list[datetime]:
    return [datetime(year, month, 15, tzinfo=zone) for month in (1, 7)]


@cache
def _zone_names() -> dict[str, str]:
    """Return the names of all real zones in tzdata, keyed by their lower-case form."""
    return {name.lower(): name for name in available_timezones() - {"localtime", "Factory"}}


@cache
def _known_offsets() -> dict[str, set[timedelta | None]]:
    """Return the UTC offsets that each abbreviation stands for anywhere in the world."""
    offsets = defaultdict(set)
    for name in _zone_names().values():
        for local in _seasons(_REFERENCE_YEAR, ZoneInfo(name)):
            offsets[(local.tzname() or "").upper()].add(local.utcoffset())
    for abbreviation, hours in _OTHER_MEANINGS.items():
        offsets[abbreviation].add(timedelta(hours=hours))
    return dict(offsets)
