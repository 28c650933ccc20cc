"""Expands `${NAME}` in the values of configuration files, and `~` in paths.

The content of a variable is one value and is never read as YAML, so it can't add keys.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path

from highway.config.advice.placeholders import remedy_in_rule
from highway.config.files.yaml_loader import Node
from highway.config.problems import KeyPath, is_secret_name

_VARIABLE = re.compile(r"\$\$\{|\$\{(?P<name>[A-Za-z_]\w*)(?::-(?P<default>[^{}]*))?\}", re.ASCII)
_WITHOUT_BRACES = re.compile(r"\$([A-Za-z_]\w*)", re.ASCII)
_PATH_KEYS = ("data_dir", "directory", "socket", "topics")  # keys that end with `file` are paths too


def escape(text: str) -> str:
    """Escape `${` in `text`, so that loading it from a configuration file expands no variables."""
    return text.replace("${", "$${")


def expand(node: Node, path: KeyPath, folder: Path, environ: Mapping[str, str]) -> None:
    """Expand `${NAME}` and `~` in `node` and its children, in place.

    `path` is the node's key path. Relative file paths start at `folder`.
    """
    for key, child in node.children():
        expand(child, (*path, key), folder, environ)
    written = node.value
    if not isinstance(written, str):
        return
    if (bare := _WITHOUT_BRACES.match(written)) and node.mark.is_in_file and _is_path(path):
        node.warn(f"{bare[0]} is part of the name; for the environment variable, write ${{{bare[1]}}}")
    has_variables = "${" in written and node.mark.is_in_file
    has_home = written.startswith("~") and _is_path(path)
    if not (has_variables or has_home):
        return
    if _is_path(path) and _has_data(folder / written):
        # Earlier releases used this path literally. Expanding it now would make the stored data seem lost.
        literal = (folder / written).absolute()
        node.warn(f"is not expanded, because {literal} has data; stop the broker and move it to the intended place")
        return
    if has_variables:
        node.template = written
        node.value = _VARIABLE.sub(lambda match: _value_of(match, node, path, environ), written)
    if _is_path(path):
        node.value = os.path.expanduser(node.value)  # noqa: PTH111  pathlib raises an error for an unknown user


def _is_path(path: KeyPath) -> bool:
    key = str(path[-1])
    if path[:2] == ("auth", "plugins"):
        return key == "file"  # the meaning of a plugin's other options is unknown
    return key.endswith("file") or key in _PATH_KEYS


def _has_data(path: Path) -> bool:
    try:
        return any(path.iterdir()) if path.is_dir() else path.exists()
    except OSError as error:
        return isinstance(error, PermissionError)


def _value_of(match: re.Match[str], node: Node, path: KeyPath, environ: Mapping[str, str]) -> str:
    name = match["name"]
    if name is None:
        return "${"
    if match["default"] is not None and not environ.get(name):
        return match["default"]
    if name not in environ:
        is_rule = path[:2] == ("auth", "acl") and path[-1] == "topic"  # EMQX's placeholders look like variables
        is_mailbox = path[:1] == ("topics",) and path[2:] == ("mailbox",)
        remedy = ((is_rule or is_mailbox) and remedy_in_rule(name)) or f"write ${match[0]} for this very text"
        if path[:2] == ("auth", "backend") and path[3:4] == ("fields",):
            remedy = 'write a placeholder: "%u" (user name), "%P" (password), "%c" (client id) or "%t" (topic)'
        elif path[:2] == ("auth", "backend") and path[3:] == ("url",):
            remedy = 'send a placeholder in `fields`, such as "%u"; `format: query` adds the fields to the URL'
        node.add(f"the environment variable {name} is not set; set it, or {remedy}")
        return match[0]
    node.is_secret |= is_secret_name(name)
    return environ[name]
