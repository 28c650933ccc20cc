"""Read the lines of a text file of any size, in the encoding in which it was saved."""

import codecs
import io
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from highway.config.files.text_files import encoding_of

from .table import Advance, UnusableFileError

_MAX_LINE_CHARS = 1024 * 1024
_CHUNK_BYTES = 1024 * 1024
_PROGRESS_LINES = 4096
_WINDOWS = "cp1252"  # the encoding of Excel and most loggers when they don't write Unicode
_UNDECODED = re.compile("[\udc80-\udcff]")


class TextFile:
    """A text file with its encoding, which is detected unless it is given."""

    def __init__(self, path: Path, encoding: str | None) -> None:
        self._path = path
        self.encoding = encoding or _detect_encoding(path)
        self.size = path.stat().st_size

    def lines(self, advance: Advance | None = None) -> Iterator[str]:
        """Yield the lines with their line endings, and report the bytes read to `advance`."""
        hint = "name its encoding with --encoding, or save it as UTF-8"
        reported = 0
        with (
            self._path.open("rb") as binary,
            io.TextIOWrapper(binary, self.encoding, "surrogateescape", newline="") as file,
        ):
            try:
                for number, line in enumerate(iter(partial(file.readline, _MAX_LINE_CHARS), ""), 1):
                    if len(line) == _MAX_LINE_CHARS:
                        raise UnusableFileError("the line is longer than 1 MiB", "is it the right file?", number)
                    if not line.isascii() and _UNDECODED.search(line):
                        raise UnusableFileError(f"the file is not in {self.encoding}", hint, number)
                    if advance is not None and not number % _PROGRESS_LINES:
                        advance(binary.tell() - reported)
                        reported = binary.tell()
                    # Files that were joined have several byte order marks, and DOS ends a file with Ctrl-Z.
                    yield line.strip("\ufeff\x1a")
            except UnicodeError as error:
                raise UnusableFileError(f"the file is not in {self.encoding}: {error}", hint) from None
        if advance is not None:
            advance(self.size - reported)


def _detect_encoding(path: Path) -> str:
    with path.open("rb") as file:
        start = file.peek()
        encoding = encoding_of(start)
        if encoding != "utf-8" or start.startswith(codecs.BOM_UTF8):
            return encoding
        try:
            for _ in codecs.iterdecode(iter(partial(file.read, _CHUNK_BYTES), b""), encoding):
                pass
        except UnicodeDecodeError:
            return _WINDOWS
    return encoding
