"""Reads the text files that people write: configurations, password files, access rules and secrets.

Windows editors and shells may save these files with a byte order mark, with CRLF, or in UTF-16. A file's type and size
are checked before it is read, because a wrong path may name a disk image or a device.
"""

import codecs
import io
import os
import pwd
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from highway.config.files.units import format_size
from highway.config.problems import Mark
from highway.errors import HighwayError

# Maps a file's first bytes to its encoding. UTF-32 comes first, because its byte order mark begins like UTF-16's.
_ENCODINGS = {
    re.compile(codecs.BOM_UTF32_LE): "utf-32-le",
    re.compile(codecs.BOM_UTF32_BE): "utf-32-be",
    # Without a byte order mark, UTF-16 is recognised by the zero bytes in two leading ASCII characters.
    re.compile(codecs.BOM_UTF16_LE + rb"|([\t-~]\0){2}"): "utf-16-le",
    re.compile(codecs.BOM_UTF16_BE + rb"|(\0[\t-~]){2}"): "utf-16-be",
}


class TextFileError(HighwayError):
    """A text file can't be read. `mark` is the place of a wrong byte, and None if `fault` is about the whole file."""

    def __init__(self, fault: str, mark: Mark | None = None) -> None:
        super().__init__(fault if mark is None else f"{mark}: {fault}")
        self.fault = fault
        self.mark = mark


def is_special_file(path: Path) -> bool:
    """Return whether `path` is a named pipe, a device or a socket. Reading one could take for ever."""
    try:
        mode = path.stat().st_mode
    except (OSError, ValueError):
        return False  # opening the file reports the error
    return not (stat.S_ISREG(mode) or stat.S_ISDIR(mode))


def why_unreadable(path: Path, error: OSError) -> str:
    """Return the error message for an unreadable file.

    A permission error names this process's user, because the operator who runs a reload may be a different user.
    """
    text = f"{path} can't be read: {error.strerror or error}"
    if not isinstance(error, PermissionError):
        return text
    try:
        user = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:  # in a container, the user id often has no name
        user = str(os.geteuid())
    return f"{text} for the user {user}; check the owner, group and mode of the file and its folders"


def read_bytes(path: Path, max_bytes: int) -> bytes:
    """Return the content of a regular file of at most `max_bytes`. Raises TextFileError, chained to any OSError."""
    if is_special_file(path):
        raise TextFileError(f"{path} can't be read: it is not a regular file")
    try:
        if path.stat().st_size <= max_bytes:
            with path.open("rb") as file:
                data = file.read(max_bytes + 1)  # the file may have grown, and those in /proc have no size
            if len(data) <= max_bytes:
                return data
    except OSError as error:
        raise TextFileError(why_unreadable(path, error)) from error
    raise TextFileError(f"{path} can't be read: it has more than {format_size(max_bytes)}; is it the right file?")


def read_text(path: Path, max_bytes: int, *, errors: Literal["strict", "replace"] = "strict") -> str:
    """Return the text in a file, with its line ends as they are. Raises TextFileError."""
    return decode_text(read_bytes(path, max_bytes), str(path), errors=errors)


def encoding_of(data: bytes) -> str:
    """Detect the encoding of `data` from its first bytes. The default is UTF-8."""
    return next((encoding for start, encoding in _ENCODINGS.items() if start.match(data)), "utf-8")


def decode_text(data: bytes, name: str, *, errors: Literal["strict", "replace"] = "strict") -> str:
    """Decode `data` and strip its byte order mark. `name` identifies the source in error messages.

    Invalid bytes raise TextFileError. With `errors="replace"` they become U+FFFD, for formats whose comments may have
    any encoding.
    """
    encoding = encoding_of(data)
    try:
        return data.decode(encoding, errors).removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        before = data[: error.start].decode(encoding).removeprefix("\ufeff")
        mark = Mark(name, before.count("\n") + 1, len(before) - before.rfind("\n"))
        fault = f"byte 0x{data[error.start]:02X} is not {encoding[:6].upper()}; save the file as UTF-8"
        raise TextFileError(fault, mark) from None


def numbered_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield (number from 1, line without its end). Only LF, CRLF and CR end a line, unlike in `str.splitlines`."""
    # Read from bytes to save memory: a StringIO would take four bytes for each character.
    lines = io.TextIOWrapper(io.BytesIO(text.encode()), encoding="utf-8")
    for number, line in enumerate(lines, 1):
        yield number, line.removesuffix("\n")
