"""Detect a file's format from its content, because extensions such as .txt, .dat or .log don't reveal it."""

import re
from collections.abc import Iterable
from pathlib import Path

from .csv_table import CsvTable
from .options import Options
from .table import Table, UnusableFileError
from .text_file import TextFile
from .typed_tables import JsonLinesTable, ParquetTable

_PARQUET = b"PAR1"
_OTHER_FORMATS = {
    b"PK\x03\x04": ("a spreadsheet or a ZIP archive", "save the sheet as CSV, or unpack the archive"),
    b"\xd0\xcf\x11\xe0": ("an Excel workbook", "save the sheet as CSV"),
    b"\x1f\x8b": ("compressed", "unpack it with gunzip"),
}
_JSON = re.compile(r"\{|\[\s*(\{|$)")


def open_table(path: Path, options: Options, time_names: Iterable[str]) -> Table:
    """Return the table in a file. `time_names` help to find the header. Raises UnusableFileError or OSError."""
    with path.open("rb") as binary:
        start = binary.read(len(_PARQUET))
    if start == _PARQUET:
        return ParquetTable(path)
    for signature, (what, hint) in _OTHER_FORMATS.items():
        if start.startswith(signature):
            raise UnusableFileError(f"the file is {what}", hint)
    file = TextFile(path, options.encoding)
    first_line = next(filter(None, map(str.strip, file.lines())), None)
    if first_line is None:
        raise UnusableFileError("the file is empty")
    return JsonLinesTable(file) if _JSON.match(first_line) else CsvTable(file, options.decimal_mark, time_names)
