"""Find the tzdata name for a fixed UTC offset. Zones are stored by such names, which every release can read."""

import re

_WHOLE_HOURS = re.compile(r"(\+1[34]|[+-](?:0?[0-9]|1[0-2])):00")
_ANY_OFFSET = re.compile(
    r"(?:UTC|GMT)? ?(?P<sign>[-+\u2212]?) ?(?P<hours>[0-9]{1,2}?)(?:[:.]?(?P<minutes>[0-9]{2}))?h?", re.IGNORECASE
)
_WITHOUT_SUMMER_TIME = {
    "-09:30": "Pacific/Marquesas",
    "+03:30": "Asia/Tehran",
    "+04:30": "Asia/Kabul",
    "+05:30": "Asia/Kolkata",
    "+05:45": "Asia/Kathmandu",
    "+06:30": "Asia/Yangon",
    "+08:45": "Australia/Eucla",
    "+09:30": "Australia/Darwin",
}


def tzdata_name(written: str) -> str:
    """Return the name for an offset of whole hours, such as +01:00. Any other text is returned unchanged."""
    offset = _WHOLE_HOURS.fullmatch(written)
    if offset is None:
        return written
    hours = int(offset[1])
    return f"Etc/GMT{-hours:+}" if hours else "UTC"  # these names have the opposite sign


def advice_for_offset(written: str) -> str | None:
    """Return what to write instead of a refused offset; None if the text is no offset."""
    found = _ANY_OFFSET.fullmatch(written)
    if found is None:
        return None
    sign = "+" if found["sign"] in ("+", "") else "-"
    offset = f"{sign}{int(found['hours']):02}:{found['minutes'] or '00'}"
    if _WHOLE_HOURS.fullmatch(offset):
        return f'write "{offset}" or {tzdata_name(offset)}'
    if offset in _WITHOUT_SUMMER_TIME:
        return f"write {_WITHOUT_SUMMER_TIME[offset]}, which has the offset {offset} all year"
    return f"no zone has the offset {offset} all year; set the device to UTC, or let it send the offset with each time"
