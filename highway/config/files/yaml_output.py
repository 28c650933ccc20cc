"""Settings as they are written in a configuration file, and where each value came from."""

from collections.abc import Iterator
from typing import Any

import yaml

from highway.config.advice.yaml_errors import comment_mistake
from highway.config.files.variables import escape
from highway.config.files.yaml_loader import Document
from highway.config.forwarders.sink_urls import KINDS_WITH_URL, MaskedUrl
from highway.config.problems import KeyPath
from highway.config.schema import LogKeys
from highway.config.settings import Settings
from highway.config.topics.other_log import keys_from_defaults
from highway.foundations.log_lines import hide_credentials
from highway.storage.settings import DEFAULT_RETENTION_MS

# Prefer libyaml, which is five times faster, because a reload writes YAML while clients publish.
_DUMPER: Any = getattr(yaml, "CSafeDumper", yaml.SafeDumper)


class _Quoted(str):
    """A text that needs quotes, because loading would report its end as a mistaken comment."""

    __slots__ = ()


_DUMPER.add_representer(_Quoted, lambda dumper, text: dumper.represent_scalar("tag:yaml.org,2002:str", str(text), "'"))


def to_yaml(settings: Settings) -> str:
    """Return a configuration file with these settings."""
    return dump_yaml(without_default_retention(to_tree(settings), settings))


def without_default_retention(tree: dict[str, Any], settings: Settings) -> dict[str, Any]:
    """Return a tree of `settings` that loads with the same meaning: a written time would delete awaited messages."""
    entries = [dict(entry) for entry in tree["topics"]]
    for entry, section in zip(entries, settings.file.topics, strict=True):
        if section.has_built_in_retention and section.retention == DEFAULT_RETENTION_MS:
            del entry["retention"]
    return {**tree, "topics": entries}


def dump_yaml(tree: Any) -> str:
    """Serialise plain values as YAML, escaping `${` so that loading the text expands no variables."""
    return yaml.dump(_escaped(tree), Dumper=_DUMPER, sort_keys=False, allow_unicode=True, width=120)


def _escaped(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _escaped(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_escaped(item) for item in value]
    if isinstance(value, str):
        return _Quoted(escape(value)) if comment_mistake(value) else escape(value)
    return value


def shown_tree(settings: Settings) -> dict[str, Any]:
    """Return the settings as `to_tree` does, but with the credentials in URLs hidden."""
    tree = to_tree(settings)
    for key in ("servers", "monitors"):
        tree["storage"][key] = [hide_credentials(address) for address in tree["storage"][key]]
    for sink in tree["sinks"].values():
        for target in sink.keys() & KINDS_WITH_URL:
            sink[target]["url"] = MaskedUrl(target, sink[target]["url"]).shown
    return tree


def to_tree(settings: Settings) -> dict[str, Any]:
    """Return the settings as nested dicts, lists and scalars, with the same keys as in the configuration file."""
    tree = settings.file.model_dump(by_alias=True, exclude={"defaults"})
    tree["data_dir"] = str(settings.data_dir.absolute())
    tree["topics"] = [{"topic": entry["topic"], "log": entry["log"], **entry} for entry in tree["topics"]]
    written: dict[str, Any] = _without_none(tree)
    return written


def _without_none(value: Any) -> Any:
    """Return a copy of `value` without the keys whose value is None, at any depth."""
    if isinstance(value, dict):
        return {key: _without_none(item) for key, item in value.items() if item is not None}
    return [_without_none(item) for item in value] if isinstance(value, list) else value


DEFAULT = "default"
_BUILT_IN = "built in: what no entry matches"


def origins(settings: Settings, document: Document) -> Iterator[tuple[KeyPath, Any, str]]:
    """Yield (key path, value, origin) of every value, in the order of `to_tree`."""
    for path, value in _leaves(shown_tree(settings), ()):
        yield path, value, _origin(path, document)


def _leaves(value: Any, path: KeyPath) -> Iterator[tuple[KeyPath, Any]]:
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from _leaves(item, (*path, key))
    elif isinstance(value, list) and any(isinstance(item, dict) for item in value):
        for number, item in enumerate(value):
            yield from _leaves(item, (*path, number))
    else:
        yield path, value


def _origin(path: KeyPath, document: Document) -> str:
    known = path
    if path[0] == "topics" and len(path) > 2 and document.node_at(path) is None:
        if document.node_at(path[:2]) is None:
            defaults = LogKeys.model_validate(document.tree.get("defaults", {}))
            if path[2] not in keys_from_defaults(defaults):
                return _BUILT_IN
        known = ("defaults", *path[2:])
    return DEFAULT if document.node_at(known) is None else str(document.key_mark_of(known))
