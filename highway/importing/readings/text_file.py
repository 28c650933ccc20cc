"""Read the lines of a text file of any size, in UTF-8 or the encoding that its byte order mark or the user names."""

import io
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import webencodings

from .table import Advance, UnusableFileError

_MAX_LINE_CHARS = 1024 * 1024
_MARK_BYTES = 3  # the length of UTF-8's byte order mark; UTF-16's is shorter
_PROGRESS_LINES = 4096
_UNDECODED = re.compile("[\udc80-\udcff]")
_HINT = (
    "save it as UTF-8, or name its encoding, such as --encoding cp1252 in Western Europe, or cp1250 in Central Europe"
)
_ZERO_BYTES_HINT = "save the file as UTF-8, or name its encoding, such as --encoding utf-16-le, utf-32 or utf-8"


class TextFile:
    """A text file with its encoding, which is never guessed: the same byte is `č` in cp1250, and `è` in cp1252."""

    def __init__(self, path: Path, encoding: str | None) -> None:
        self._path = path
        self._is_named = encoding is not None
        # The names of --encoding are Python's. webencodings knows only those of the web, so neither cp850 nor utf-32.
        self.encoding = encoding or _marked_encoding(path)
        self.size = path.stat().st_size

    def lines(self, advance: Advance | None = None) -> Iterator[str]:
        """Yield the lines with their line endings, and report the bytes read to `advance`."""
        reported = 0
        with (
            self._path.open("rb") as binary,
            io.TextIOWrapper(binary, self.encoding, "surrogateescape", newline="") as file,
        ):
            try:
                for number, line in enumerate(iter(partial(file.readline, _MAX_LINE_CHARS), ""), 1):
                    if len(line) == _MAX_LINE_CHARS:
                        raise UnusableFileError("the line is longer than 1 MiB", "is it the right file?", number)
                    # UTF-32, and UTF-16 without a mark, have a zero byte by line 2. Later ones may be a logger's padding.
                    if number <= 2 and "\0" in line and not self._is_named:
                        raise UnusableFileError("the line has zero bytes", _ZERO_BYTES_HINT, number)
                    if not line.isascii() and _UNDECODED.search(line):
                        raise UnusableFileError(f"the file is not in {self.encoding}", _HINT, number)
                    if advance is not None and not number % _PROGRESS_LINES:
                        advance(binary.tell() - reported)
                        reported = binary.tell()
                    # Files that were joined have several byte order marks, and DOS ends a file with Ctrl-Z.
                    yield line.strip("\ufeff\x1a")
            except UnicodeError as error:
                raise UnusableFileError(f"the file is not in {self.encoding}: {error}", _HINT) from None
        if advance is not None:
            advance(self.size - reported)


def _marked_encoding(path: Path) -> str:
    """Return the encoding that a file's byte order mark names, or else UTF-8."""
    with path.open("rb") as file:
        _, encoding = webencodings.decode(file.read(_MARK_BYTES), "utf-8")
    return str(encoding.codec_info.name)
