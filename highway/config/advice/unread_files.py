"""Finds files in conf.d that are meant as configuration, but aren't read because their names don't end in .yaml.

Such a file may have the access rules, without which every client may do everything. It is therefore an error.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from highway.config.files.file_states import DROP_INS
from highway.config.files.text_files import TextFileError, read_text
from highway.config.files.yaml_loader import Document, Node, has_no_values, load_yaml
from highway.config.problems import Mark, Problem
from highway.config.schema import ConfigFile

_YAML_ENDINGS = (".yaml", ".yml", ".yaml.txt", ".yml.txt")  # compared ignoring case; Notepad appends .txt
_SHARED_SUFFIXES = (".conf", ".json", "")  # other programs have such files in a conf.d too
_BACKUP_ENDINGS = ("~", "#")  # of editors
_OWN_KEYS = frozenset({*ConfigFile.model_fields, "acl"})
_AUTH_KEY = re.compile(r'^[{ \t]*"?auth"?:', re.MULTILINE)
_ACL_KEY = re.compile(r'\bacl"?:')
_MAX_BYTES = 4 * 1024 * 1024
_FIRST_VALUES = 2000  # enough to recognise a file, and quick to parse


def check_unread_files(document: Document) -> None:
    """Report an error for each unread file with settings, and a warning for one whose name alone suggests settings."""
    drop_ins = document.folder / DROP_INS
    if drop_ins not in document.files:
        return  # the configuration didn't come from a file, so conf.d doesn't apply
    if os.path.isfile(drop_ins):  # noqa: PTH113  unlike `Path.is_file`, this never raises
        text = "is not read, because it is a file; create a folder of this name, and move the file there as NAME.yaml"
        found = document.problems if _may_have_values(drop_ins) else document.warnings
        found.append(Problem(Mark(str(drop_ins)), (), text))
    for path in _unread_files(document, drop_ins):
        is_yaml = path.name.lower().endswith(_YAML_ENDINGS)
        has_settings = _may_have_values(path) and not _has_only_other_keys(path) if is_yaml else _has_own_keys(path)
        if has_settings:
            text = "is not read, so its settings don't apply; let its name end with .yaml, or with .off to disable it"
            document.problems.append(Problem(Mark(str(path)), (), text))
        elif is_yaml or path.suffix.lower() == ".conf":
            document.warnings.append(Problem(Mark(str(path)), (), "is not read; let its name end with .yaml"))


def _unread_files(document: Document, drop_ins: Path) -> Iterator[Path]:
    """Yield the files whose names could be a drop-in's, and that the configuration neither reads nor names."""
    try:
        paths = sorted(drop_ins.iterdir())
    except OSError:
        return  # there is no folder, or reading the drop-ins has reported the error
    read = {os.path.realpath(path) for path in document.files}
    for path in paths:
        name = path.name.lower()
        if name.startswith(".") or name.endswith(_BACKUP_ENDINGS) or os.path.realpath(path) in read:
            continue
        is_suspect = name.endswith(_YAML_ENDINGS) or path.suffix.lower() in _SHARED_SUFFIXES
        if is_suspect and not _names(document.root, document.folder, path):
            yield path


def _names(node: Node, folder: Path, path: Path) -> bool:
    """Return whether a value in `node` names the file `path`, as a plugin's option can."""
    if isinstance(node.value, str):
        return node.value.endswith(path.name) and os.path.realpath(folder / node.value) == os.path.realpath(path)
    return any(_names(child, folder, path) for _, child in node.children())


def _may_have_values(path: Path) -> bool:
    """Return whether a file has more than comments. An unreadable file counts, because it may have access rules."""
    try:
        return not has_no_values(read_text(path, _MAX_BYTES, errors="replace"))
    except TextFileError:
        return not os.path.isdir(path)  # noqa: PTH112  unlike `Path.is_dir`, this never raises


def _has_only_other_keys(path: Path) -> bool:
    """Return whether a YAML file is another program's, such as docker-compose.yml: it has keys, but none of Highway's."""
    try:
        text = read_text(path, _MAX_BYTES, errors="replace")
    except TextFileError:
        return False
    keys = load_yaml(text, str(path), only_first=_FIRST_VALUES).value
    return isinstance(keys, dict) and _OWN_KEYS.isdisjoint(keys) and not _ACL_KEY.search(text)


def _has_own_keys(path: Path) -> bool:
    """Return whether most top-level keys of a file are Highway's. Another program may share one, such as `http`."""
    try:
        text = read_text(path, _MAX_BYTES, errors="replace")
    except TextFileError:
        return False
    keys = load_yaml(text, str(path), only_first=_FIRST_VALUES).value
    if not isinstance(keys, dict):
        # A syntax error must not hide access rules. A file without a suffix may be a README that quotes some.
        return bool(path.suffix and _AUTH_KEY.search(text) and _ACL_KEY.search(text))
    return len(keys.keys() & _OWN_KEYS) > len(keys.keys() - _OWN_KEYS)
