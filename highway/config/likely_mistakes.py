"""Warns of topic filters, names and files that are legal, but that probably don't mean what the operator thinks."""

import re
from collections.abc import Iterator

from highway.config.problems import KeyPath, Mark, Problem
from highway.config.schema import ConfigFile
from highway.config.yaml_loader import Document

_SEPARATOR = re.compile(r"[,;|]")
# A level as manuals and other brokers write "any device": %u, {username}, <client_id>.
_PLACEHOLDER = re.compile(r"%[uc]|\$?\{[a-z_-]+\}|<[a-z_-]+>", re.IGNORECASE)
_MISTAKEN_ENDINGS = (".yaml", ".yml", ".yaml.txt", ".conf")  # in any case; Notepad appends .txt


def warn_of_likely_mistakes(document: Document, model: ConfigFile) -> None:
    """Add a warning for each such value of a valid configuration."""
    for path, topic_filter in _topic_filters(model):
        if mistake := _filter_mistake(topic_filter) or _placeholder_mistake(topic_filter, is_rule=path[0] == "auth"):
            document.warn(path, mistake)
    for number, rule in enumerate(model.auth.acl or ()):
        for key, name in ("user", rule.user), ("client", rule.client):
            mistakes = map(_item_mistake, name) if isinstance(name, list) else [name and _name_mistake(key, name)]
            if mistake := next(filter(None, mistakes), ""):
                document.warn(("auth", "acl", number, key), mistake)
    _warn_of_unread_files(document)


def _warn_of_unread_files(document: Document) -> None:
    """Warn of files in conf.d that look like a part of the configuration, and whose rules are not in force."""
    drop_ins = document.folder / "conf.d"
    if drop_ins not in document.files:
        return  # the built-in configuration
    for path in sorted(drop_ins.glob("[!.]*")):
        if path.name.lower().endswith(_MISTAKEN_ENDINGS) and path not in document.files:
            document.warnings.append(Problem(Mark(str(path)), (), "is not read; let its name end with .yaml"))


def _topic_filters(model: ConfigFile) -> Iterator[tuple[KeyPath, str]]:
    for number, entry in enumerate(model.topics):
        yield ("topics", number, "topic"), entry.topic
    for number, rule in enumerate(model.auth.acl or ()):
        yield ("auth", "acl", number, "topic"), rule.topic
    for name, sink in model.sinks.items():
        for number, topic_filter in enumerate(sink.topics):
            yield ("sinks", name, "topics", number), topic_filter
    for name, bridge in model.bridges.items():
        for number, topic in enumerate(bridge.topics):
            path: KeyPath = ("bridges", name, "topics", number)
            if isinstance(topic, str):
                yield path, topic.strip().removeprefix("topic ").split()[0]
                continue
            yield (*path, "from"), topic.source
            for place, excluded in enumerate(topic.exclude):
                yield (*path, "exclude", place), excluded


def _filter_mistake(text: str) -> str:
    """Return what is probably wrong with a topic filter and what to do, or ""."""
    if "*" in text or text.rpartition("/")[2] == ">":
        sign = "*" if "*" in text else ">"
        return f"{sign!r} in {text!r} is not a wildcard, and matches only itself; write + for one level, or # for all below"
    if text != text.strip():
        return f"the space at the start or end of {text!r} is part of the topic; remove it"
    # Names such as `home/living room/+` are common, so a space counts only after the same first level.
    first_level = text.partition("/")[0]
    parts = _SEPARATOR.split(text)
    is_list = len(parts) > 1 and (all("/" in part for part in parts) or parts[1].startswith(" "))
    if is_list or f" {first_level}/" in text:
        return f"{text!r} is one topic filter, not several; give each filter an item of its own"
    return ""


def _placeholder_mistake(text: str, *, is_rule: bool) -> str:
    """Return what to write instead of a level that only looks like a placeholder, or ""."""
    for level in text.split("/"):
        if _PLACEHOLDER.fullmatch(level) and not (is_rule and level in ("%u", "%c")):
            names = "%u for the user name, %c for the client id, or " if is_rule else ""
            return f"{level!r} in {text!r} is not replaced, and matches only itself; write {names}+ for any level"
    return ""


def _name_mistake(key: str, name: str) -> str:
    """Return what is probably wrong with the `user` or `client` of a rule and what to do, or ""."""
    if key == "user" and name.endswith("*") and name.count("*") == 1 and name != "*":
        return f"{name!r} is not a pattern, and matches only a user of this very name; for a prefix, write [{name}]"
    if "*" in name or name.endswith(("#", "+")) or name in ("%u", "%c"):
        return (
            f"{name!r} is not a pattern, and matches only a {key} of this very name; a rule without `{key}` is for all"
        )
    if _SEPARATOR.search(name) and "=" not in name:  # CN=anna,O=plant is one name
        or_list = ", or a list such as [anna, ben]" if key == "user" else ""
        return f"{name!r} is one name, not several; write a rule for each {key}{or_list}"
    return ""


def _item_mistake(name: str) -> str:
    """Like `_name_mistake`, for an item of a list of users."""
    return "" if name.endswith("*") else _name_mistake("user", name)
