"""A configuration that isn't written yet: its values with their comments, and the files beside it."""

import json
import re
from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from highway.config.files.text_files import TextFileError, read_bytes
from highway.config.files.variables import escape
from highway.config.files.yaml_loader import resolve_plain
from highway.foundations.log_lines import printable
from highway.importing.mosquitto.conf_file import ConfBlock, ConfFile
from highway.importing.mosquitto.lines import Line

_MAX_CERTIFICATE_BYTES = 4 * 1024 * 1024
_HASHED_NAME = "[0-9a-f]" * 8 + ".[0-9]*"  # in a folder, OpenSSL trusts only certificates with such a name
_SYSTEM_FOLDERS = ("/etc/ssl/certs", "/etc/pki/tls/certs", "/usr/share/ca-certificates")
_SYSTEM_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/ssl/cert.pem", "/etc/pki/tls/certs/ca-bundle.crt")


@dataclass(frozen=True, slots=True)
class Commented:
    """A configuration value with its YAML comment: the mosquitto line that it comes from, or an explanation."""

    value: Any
    comment: Line | str | None


@dataclass(slots=True)
class Draft:
    """The translated configuration. `tree` becomes highway.yaml, and `files` holds other files by relative path."""

    conf: ConfFile
    tree: dict[str, Any] = field(default_factory=dict)
    files: dict[str, bytes] = field(default_factory=dict)
    originals: dict[str, str] = field(default_factory=dict)  # the source path of each copied file in `files`

    def path_of(self, line: Line) -> Commented:
        """Return the absolute path that a line names. The file isn't copied, so certificate renewal keeps working."""
        return Commented(str(self.conf.resolve(line.value)), line)

    def read(self, line: Line, max_bytes: int) -> bytes:
        """Return the content of the file that a line names, or b"" after an error."""
        try:
            return read_bytes(self.conf.resolve(line.value), max_bytes)
        except TextFileError as error:
            self.conf.report.error(line, str(error))
            return b""

    def authorities(self, name: str, cafile: Line | None, capath: Line | None) -> Commented | None:
        """Return Highway's `cafile` for mosquitto's `cafile` and `capath`.

        With `capath`, all CAs are copied into one file.
        """
        if capath is None:
            return None if cafile is None else Commented(str(self._trusted(cafile)), cafile)
        parts = []
        try:
            paths = [] if cafile is None else [self._trusted(cafile)]
            paths += [path for path in sorted(self._trusted(capath).glob(_HASHED_NAME)) if path.exists()]
            parts = [read_bytes(path, _MAX_CERTIFICATE_BYTES) for path in paths]
        except (OSError, TextFileError) as error:
            self.conf.report.error(capath, str(error))
        if not parts:
            self.conf.report.error(capath, "the folder has no certificates with names that `openssl rehash` made")
        self.files[f"{name}-ca.pem"] = b"\n".join(parts)
        self.conf.report.note(capath, f"its certificates are copied to {name}-ca.pem; add later ones there")
        return Commented(f"{name}-ca.pem", capath)

    def issuers(self, name: str, certfile: Line, block: ConfBlock) -> Commented | None:
        """Return a listener's `chainfile`, if it needs one.

        When `certfile` holds a single certificate, mosquitto builds the chain from `cafile` and `capath`.
        """
        if self.read(certfile, _MAX_CERTIFICATE_BYTES).count(b"-----BEGIN CERTIFICATE-----") != 1:
            return None
        cafile, capath = block.take("cafile"), block.peek("capath")
        if cafile is not None and capath is not None and self.is_of_system(capath):
            # Ignore the system's CA folder, because devices already have those root CAs. Including it would require a
            # merged copy of `cafile`, and renewals wouldn't update that copy.
            capath = None
        has_folder = capath is not None and any(self._trusted(capath).glob(_HASHED_NAME))
        return self.authorities(name, cafile, block.take("capath") if has_folder else None)

    def is_of_system(self, line: Line) -> bool:
        """Return whether a line names the system's CA folder, or a system CA bundle missing at its resolved path."""
        is_missing_bundle = line.value in _SYSTEM_BUNDLES and not self.conf.resolve(line.value).exists()
        return is_missing_bundle or line.value.rstrip("/") in _SYSTEM_FOLDERS[:2]

    def _trusted(self, line: Line) -> Path:
        """Resolve a CA path, falling back to this machine's copy of a missing system CA path.

        A container has its system CAs in the image, so they are absent from the volumes below --root.
        """
        path, here = self.conf.resolve(line.value), Path(line.value)
        is_system = line.value in _SYSTEM_BUNDLES or any(map(here.is_relative_to, _SYSTEM_FOLDERS))
        if path.exists() or not is_system or not here.exists():
            return path
        self.conf.report.note(line, f"{path} doesn't exist, so {here} of this machine is used")
        return here


def unique_name(wanted: str, taken: Container[str]) -> str:
    """Return a valid listener, bridge or file name that resembles `wanted` and isn't in `taken`."""
    stem = re.sub(r"[^a-z0-9_]+", "-", wanted.lower()).strip("-_")[:50] or "unnamed"
    names = (stem if number == 1 else f"{stem}-{number}" for number in count(1))
    return next(name for name in names if name not in taken)


def yaml_lines(tree: dict[str, Any], indent: str = "", origin: Line | None = None) -> Iterator[tuple[str, Line | None]]:
    """Yield each YAML line of `tree`, with the mosquitto line that it or its section was translated from."""
    for key, item in tree.items():
        value, comment, source = _parts(item, origin)
        if value is None:
            continue
        if not indent:
            yield "", None
        start = f"{indent}{key if isinstance(resolve_plain(key), str) else json.dumps(key)}:"
        if isinstance(value, dict) and any(_parts(inner, None)[0] is not None for inner in value.values()):
            yield start + comment, source
            yield from yaml_lines(value, indent + "  ", source)
        elif isinstance(value, list) and value:
            yield start + comment, source
            for entry, entry_comment, entry_source in (_parts(entry, source) for entry in value):
                yield f"{indent}  - {_inline(entry)}{entry_comment}", entry_source
        else:
            yield f"{start} {_inline(value)}{comment}", source


def _parts(item: Any, origin: Line | None) -> tuple[Any, str, Line | None]:
    """Return an item's value, its trailing YAML comment, and its source line (by default `origin`)."""
    if not isinstance(item, Commented):
        return item, "", origin
    comment = "" if item.comment is None else f" # {printable(str(item.comment))}"
    return item.value, comment, item.comment if isinstance(item.comment, Line) else origin


def _inline(value: Any) -> str:
    """Format a value as one line of YAML. Strings are quoted and escaped as needed to load unchanged."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {_inline(item)}" for key, item in value.items() if item is not None) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_inline, value)) + "]"
    if not isinstance(value, str):
        return json.dumps(value)
    if re.fullmatch(r"[\w/][\w/.-]*", value, re.ASCII) and isinstance(resolve_plain(value), str):
        return value
    quoted = json.dumps(escape(value), ensure_ascii=False)
    return "".join(letter if letter.isprintable() else f"\\U{ord(letter):08x}" for letter in quoted)
