"""Keeps the valid parts of an invalid configuration, so that one invalid value doesn't hide the errors of other parts.

A part is a topic entry, a bridge, a sink, or any other top-level key. The checks that compare several keys need
validated parts, and skip the invalid ones.
"""

from typing import Any, NamedTuple

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from highway.config.advice.misplaced_keys import all_keys
from highway.config.files.yaml_loader import Document
from highway.config.problems import MAX_PROBLEMS
from highway.config.schema import ConfigFile

# The top-level keys that decide which log stores a topic, and how.
_KEYS_OF_ENTRIES = frozenset({"topics", "defaults", "unmatched"})
_NAMED_PARTS = ("bridges", "sinks")
# Takes the place of an invalid topic entry, because errors name the later entries by their index.
_BLANK_ENTRY = {"topic": "#"}


class ValidParts(NamedTuple):
    """A configuration without its invalid parts."""

    model: ConfigFile
    has_all_entries: bool  # if false, comparing a sink with the topic entries would report false errors


def valid_parts(document: Document, error: ValidationError) -> ValidParts:
    """Return the parts of `document` that `error`, the result of its validation, doesn't concern."""
    nothing = ValidParts(ConfigFile(), has_all_entries=False)
    if error.error_count() > MAX_PROBLEMS:
        return nothing  # no further error would be shown
    details = error.errors(include_url=False)
    if any(map(_may_be_misplaced, details)):
        return nothing  # any other part may lack that key, and would be reported for it
    invalid = {detail["loc"][:2] for detail in details}
    invalid_keys = {path[0] for path in invalid}
    tree: dict[str, Any] = {}
    for key, value in document.tree.items():
        if key not in invalid_keys:
            tree[key] = value
        elif key == "topics" and isinstance(value, list):
            tree[key] = [_BLANK_ENTRY if (key, number) in invalid else entry for number, entry in enumerate(value)]
        elif key in _NAMED_PARTS and isinstance(value, dict):
            tree[key] = {name: section for name, section in value.items() if (key, name) not in invalid}
    try:
        model = ConfigFile.model_validate(tree, context=document.folder)
    except ValidationError:  # a secret file has changed since the first validation
        return nothing
    # An unknown top-level key may be a misspelt `topics`.
    has_all_entries = invalid_keys <= ConfigFile.model_fields.keys() - _KEYS_OF_ENTRIES
    return ValidParts(model, has_all_entries)


def _may_be_misplaced(detail: ErrorDetails) -> bool:
    """Return whether an error may come from a key that belongs in another section, as after a wrong indentation."""
    path = detail["loc"]
    if detail["type"] == "missing":
        # An item without a topic filter is often the rest of the previous item.
        return path[2:] in (("topic",), ("topics",))
    is_read_as_name = len(path) == 2 and path[0] in _NAMED_PARTS
    return (is_read_as_name or detail["type"] == "extra_forbidden") and path[-1] in all_keys()
