"""Normalises unambiguous alternative spellings, such as `durability: safe` for `durability: SAFE`.

The key's type decides: `no` is false for a boolean key, but stays text as a user name. The document is rewritten before
validation, so that all checks see the same values. Durations and sizes have their own parsers (`units.py`).
"""

from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from highway.config.files.units import parse_address
from highway.config.files.yaml_loader import MISSING_VALUE, Node, resolve_plain
from highway.config.schema import ConfigFile, HttpSection, ListenerSection, TopicSection
from highway.config.sections import Section

_SWITCH = {"yes": True, "on": True, "true": True, "no": False, "off": False, "false": False}


def respell(node: Node, types: tuple[Any, ...] = (ConfigFile,)) -> None:
    """Normalise `node` and its children in place, given the `types` that it may have. Invalid values are kept."""
    for kind in types:
        origin = get_origin(kind)
        if origin in (list, dict):
            item_types = _alternatives(get_args(kind)[-1])
            # A single item may stand in for a list, as in `allow: publish`.
            for item in [node] if isinstance(node.value, str) else [child for _, child in node.children()]:
                respell(item, item_types)
        elif isinstance(node.value, dict):
            if isinstance(kind, type) and issubclass(kind, Section):
                _respell_section(node, kind)
        elif isinstance(node.value, str | int):
            node.value = _scalar(node, kind)


def _respell_section(node: Node, section: type[Section]) -> None:
    types = types_by_key(section)
    if section is TopicSection and "fields" in node.value:
        _name_fields(node.value["fields"])
    for key, child in node.value.items():
        respell(child, types.get(key, ()))
    if section in (ListenerSection, HttpSection):
        _split_address(node.value)


@cache
def types_by_key(section: type[Section]) -> dict[str, tuple[Any, ...]]:
    """Return the types that each key of a section allows."""
    return {field.alias or name: _alternatives(field.annotation) for name, field in section.model_fields.items()}


def _alternatives(annotation: Any) -> tuple[Any, ...]:
    """Return the types that an annotation allows, without their constraints."""
    origin = get_origin(annotation)
    if origin is Annotated:
        return _alternatives(get_args(annotation)[0])
    if origin in (Union, UnionType):
        return tuple(kind for part in get_args(annotation) for kind in _alternatives(part))
    return () if annotation is NoneType else (annotation,)


def _scalar(node: Node, kind: Any) -> Any:
    """Return a scalar's value, interpreted for a key of type `kind`."""
    word = str(node.value).lower()
    if kind is bool and (node.raw or node.template):  # a quoted literal such as "no" stays text
        return _SWITCH.get(word, node.value)
    if get_origin(kind) is Literal:
        choices = {str(choice).lower(): choice for choice in get_args(kind)}
        return choices.get("off" if _SWITCH.get(word) is False else word, node.value)
    # Variables expand to text, so convert the text to its type here. For an integer key, do so even if the value is
    # quoted, because `${NAME}` must be quoted inside `{...}`.
    if node.template is not None and (kind is int or (kind is Any and node.raw)):
        typed = resolve_plain(str(node.value))
        return node.value if typed is None else typed
    return node.value


def _name_fields(fields: Node) -> None:
    """Turn `fields: [temp]` and a bare `temp:` into `fields: {temp: {}}`. List items may also be mappings."""
    if isinstance(fields.value, list):
        items, fields.value = fields.value, {}
        for item in items:
            fields.problems += item.problems
            if isinstance(item.value, str):
                named = {item.value: Node({}, item.mark, item.mark)}
            else:
                named = item.value if isinstance(item.value, dict) else {}
            if not named and not item.problems:
                fields.add("the name of a field is expected here, such as temp", item.mark)
            for name, field in named.items():
                if fields.value.setdefault(name, field) is not field:
                    fields.add(f"the field {name!r} is given twice", field.key_mark)
    elif isinstance(fields.value, str) and not fields.problems:
        fields.add("write the names as a list, such as [temp, humidity]")
    for _, field in fields.children():
        if field.value is None and all(text.startswith(MISSING_VALUE) for _, text in field.problems):
            field.value, field.problems = {}, ()


def _split_address(section: dict[str, Node]) -> None:
    """Turn `bind: HOST:PORT` into the keys `bind` and `port`."""
    bind = section.get("bind")
    if bind is None or not isinstance(bind.value, str):
        return
    try:
        bind.value, port = parse_address(bind.value)
    except ValueError as error:
        if bind.value.count(":") == 1 or "/" in bind.value:  # anything else is a bare host or IPv6 address
            bind.add(str(error))
        return
    other = section.setdefault("port", Node(port, bind.mark, bind.key_mark))
    if other.value != port:
        bind.add(f"has the port {port}, but `port` ({other.mark}) has another one; remove one of them")
