"""Sizes and rates with units, such as `64MiB`, `1000/s` and `64KiB/s`.

For durations, see `highway.foundations.durations`.

A number without a unit is an error, because it could mean MB or MiB. Forms that other tools read in different ways
(`1e6`, `64M`, `1.500GB`) are errors too. Unambiguous variants such as `1.5GB` and `64 mib` are accepted.
"""

import ipaddress
import re
from fractions import Fraction

from highway.broker.access.token_bucket import Rate
from highway.foundations.durations import (
    AMOUNT,
    form_error,
    format_duration as format_duration,  # noqa: PLC0414  re-exported
    has_months_or_years as has_months_or_years,  # noqa: PLC0414  re-exported
    milliseconds_of,
    parse_duration as parse_duration,  # noqa: PLC0414  re-exported
)

UNLIMITED = "unlimited"

_SIZE_UNITS = {
    "B": 1,
    "kB": 1000,
    "MB": 1000**2,
    "GB": 1000**3,
    "TB": 1000**4,
    "KiB": 1024,
    "MiB": 1024**2,
    "GiB": 1024**3,
    "TiB": 1024**4,
}
_RATE_LETTERS: dict[float, str] = {1: "s", 60: "m", 3600: "h"}

_BYTES = {unit.lower(): size for unit, size in _SIZE_UNITS.items()} | {"byte": 1, "bytes": 1}

_COUNT = re.compile(r"\d{1,12}", re.ASCII)


def parse_size(text: object) -> int:
    """Parse a size such as `64MiB` into bytes, rounded down. Raises ValueError if the text is invalid."""
    form = "a size: write a number with B, KiB, MiB, GiB or TiB (or kB, MB, GB, TB), such as 64MiB or 10GB"
    match = AMOUNT.fullmatch(str(text))
    if match is None or match[2].lower() not in _BYTES:
        raise form_error(text, form)
    number, unit = match.groups()
    if unit.endswith("b") and not unit.islower():  # Mb is a megabit
        raise form_error(text, form)
    return int(Fraction(number) * _BYTES[unit.lower()])


def _split_rate(text: object, form: str) -> tuple[str, int]:
    """Return the amount of a rate as text, and its period in seconds."""
    amount, _, unit = str(text).rpartition("/")
    seconds = milliseconds_of(unit.strip()) // 1000
    if not amount or seconds not in _RATE_LETTERS:
        raise form_error(text, form)
    return amount.strip(), seconds


def parse_rate(text: object) -> Rate:
    """Parse a rate such as `1000/s`. Raises ValueError if the text is invalid."""
    form = "a rate: write a number for each s, m or h, such as 1000/s or 300/m"
    amount, seconds = _split_rate(text, form)
    if not _COUNT.fullmatch(amount):
        raise form_error(text, form)
    return Rate(int(amount), seconds)


def parse_byte_rate(text: object) -> Rate:
    """Parse a byte rate such as `64KiB/s`. Raises ValueError if the text is invalid."""
    form = "a rate: write a size for each s, m or h, such as 64KiB/s or 1GiB/h"
    amount, seconds = _split_rate(text, form)
    if amount.endswith("b"):  # refuse `kb/s`, which usually means bits
        raise form_error(text, form)
    return Rate(parse_size(amount), seconds)


def format_rate(rate: Rate) -> str:
    """Return the text that `parse_rate` converts to `rate`."""
    return f"{rate.amount}/{_RATE_LETTERS[rate.seconds]}"


def format_byte_rate(rate: Rate) -> str:
    """Return the text that `parse_byte_rate` converts to `rate`."""
    return f"{format_size(rate.amount)}/{_RATE_LETTERS[rate.seconds]}"


def format_size(size: int) -> str:
    """Format a size exactly, in the largest binary unit that gives a whole number, such as `64MiB`."""
    for unit in ("TiB", "GiB", "MiB", "KiB"):
        if size and size % _SIZE_UNITS[unit] == 0:
            return f"{size // _SIZE_UNITS[unit]}{unit}"
    return f"{size}B"


def is_host(text: str) -> bool:
    """Return whether `text` can be encoded as a host name, whose labels must have 1 to 63 bytes."""
    try:
        text.encode("idna")
    except UnicodeError:
        return False
    return True


def parse_address(text: str, example: str = "127.0.0.1:1883") -> tuple[str, int]:
    """Return (host, port) of `127.0.0.1:1883` or `[::1]:1883`. Otherwise, raises ValueError, citing `example`."""
    host, _, port = text.rpartition(":")
    is_bracketed = host.startswith("[") and host.endswith("]")
    is_valid_host = host and is_host(host) and (":" not in host or is_bracketed)
    if not (is_valid_host and port.isascii() and port.isdecimal() and int(port) <= 65_535):
        raise ValueError(f"{text!r} is not an address: write HOST:PORT, such as {example}")
    return (host[1:-1] if is_bracketed else host), int(port)


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or "localhost". Other host names are not resolved."""
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def local_host(bind: str) -> str:
    """Return the host at which a program on this machine reaches a socket that listens on `bind`."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bind, bind)


def format_address(host: str, port: int) -> str:
    """Return `127.0.0.1:1883` or `[::1]:1883`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
