"""Explains unknown keys and unexpected values that are caused by a misspelling or by wrong nesting."""

import re
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple, get_origin

from highway.config.advice.yaml_errors import MISSING_COLON, MISSING_TOPIC
from highway.config.files.spelling import types_by_key
from highway.config.files.yaml_loader import Document
from highway.config.mosquitto_keywords import LEFT_OUT, MOSQUITTO_KEYWORDS, USE_IMPORT
from highway.config.problems import KeyPath
from highway.config.schema import ConfigFile, TopicSection
from highway.config.sections import Section
from highway.foundations.typos import ONE_LETTER_OFF, character_mistake, nearest

_NAME = "NAME"  # stands for an operator-chosen key in a path, as in listeners.NAME.tls
_CLOSE = 0.7  # minimum spelling similarity for a suggestion; less similar keys are often wrong guesses
# (section, key) pairs that operators copy from other programs. These keys exist in other sections of Highway with a
# different meaning, so the error must not advise moving them there.
_FALSE_FRIENDS = {("bridges", "insecure"), ("sinks", "insecure"), ("sinks", "type")}
# These keys are too generic to reveal which section the operator meant.
_VAGUE_KEYS = ("file", "path", "type", "format", "user", "topic")
_KEY_AND_VALUE = re.compile(r"([a-z_]+)[ =]+\S")
_NEGATION = re.compile(r"not($|[-_ ]|equal)", re.IGNORECASE)
_SLIPPED_LETTERS = 2
_SHOWN_KEYS = 8
_SHOWN_OPTIONAL_KEYS = 2  # how many optional keys the advice lists after the required keys


class _Level(NamedTuple):
    """What the schema expects at a path."""

    section: type[Section]
    has_names: bool = False  # whether this is a mapping from operator-chosen names to sections, like `listeners`

    @property
    def known(self) -> list[str]:
        return [] if self.has_names else list(types_by_key(self.section))

    def below(self, key: str | int) -> _Level:
        if self.has_names or isinstance(key, int):
            return _Level(self.section)
        has_names = any(get_origin(kind) is dict for kind in types_by_key(self.section).get(key, ()))
        return _Level(self.section.subsections().get(key, Section), has_names)


def _level_at(path: KeyPath) -> _Level:
    return _level_at(path[:-1]).below(path[-1]) if path else _Level(ConfigFile)


def _walk(level: _Level, place: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], _Level]]:
    yield place, level
    for key in [_NAME] if level.has_names else level.section.subsections():
        yield from _walk(level.below(key), (*place, key))


@cache
def all_keys() -> frozenset[str]:
    """Return the keys of all sections."""
    return frozenset(key for _, level in _walk(_Level(ConfigFile)) for key in level.known)


def _places_of(key: str, start: _Level) -> str:
    """Return the paths of the nearest sections below `start` that accept `key`, joined by "or"; "" if none does."""
    places = [place for place, level in _walk(start) if place and key in level.known]
    depths = {place: len(place) - place.count(_NAME) for place in places}
    nearest_places = [place for place in places if depths[place] == min(depths.values())]
    return " or ".join(".".join(place) for place in nearest_places)


def explain_unknown_key(document: Document, path: KeyPath) -> str:
    """Return what is wrong with the last key of `path`, and what to do."""
    key, known = str(path[-1]), _level_at(path[:-1]).known
    if text := _punctuation(document, path, known) or character_mistake(key):
        return text
    if "/" in key and _level_at(path[:-1]).section is TopicSection:
        return MISSING_TOPIC
    if _NEGATION.match(key) and "equals" in known:
        return "unknown key; a rule can't be negated: name the value that raises the alarm, with `equals`"
    if path[:2] == ("http", "tokens") and key == "token":
        return "unknown key; put the token into a file of its own, and write `file: PATH`"
    if (path[0], key) in _FALSE_FRIENDS:
        return f"unknown key; {_choices(known)}"
    meant = nearest(key, known, likeness=ONE_LETTER_OFF)
    # A prefix doesn't count as a misspelling: `alarm` is a real key at another level, not a typo for `alarm_time`.
    is_misspelt = meant and not meant.startswith(f"{key}_") and document.node_at((*path[:-1], meant)) is None
    if not is_misspelt and (advice := _key_as_name(path[:-1]) or _other_place(document, path)):
        return f"unknown key here; {advice}"
    # Mention mosquitto only for keywords with an underscore. Many programs use single words such as `user`.
    if "_" in key and key in MOSQUITTO_KEYWORDS - all_keys():
        advice = LEFT_OUT.get(key) or _suggestion(path)
        return f"unknown key ({USE_IMPORT}); {advice}"
    return f"unknown key; {_suggestion(path)}"


def _suggestion(path: KeyPath) -> str:
    """Suggest the intended key from this section or a direct subsection, or else list this section's keys."""
    key, level = str(path[-1]), _level_at(path[:-1])
    if meant := nearest(key, level.known, likeness=_CLOSE):
        if nearest(key, [meant], likeness=1):  # the typed key is a known synonym, or differs only in case or dashes
            return f"did you mean {meant!r}?{meaning_of((*path[:-1], meant))}"
        return f"did you mean {meant!r}?" if abs(len(key) - len(meant)) <= _SLIPPED_LETTERS else _guess(path, meant)
    # A match in a distant section may be a coincidence, so list the keys that are valid here first.
    other = key if key in all_keys() else key.removesuffix("s")
    if other not in _VAGUE_KEYS and (places := _places_of(other, _Level(ConfigFile))):
        return f"{_choices(level.known)}; `{other}` is a key of {places}"
    for place, inner in _walk(level):
        if len(place) - place.count(_NAME) == 1 and (meant := nearest(key, inner.known, likeness=ONE_LETTER_OFF)):
            return _guess(path, *place, meant)
    return _choices(level.known)


def _guess(path: KeyPath, *meant: str) -> str:
    """Return an uncertain suggestion, with the key's meaning and the alternatives so the operator can check it."""
    choices = _choices(_level_at(path[:-1]).known)
    return f"did you mean {'.'.join(meant)!r}?{meaning_of((*path[:-1], *meant))} Here, {choices}"


def _choices(known: list[str]) -> str:
    return f"one of {', '.join(sorted(known))} is expected" if known else "none is expected here"


def meaning_of(path: KeyPath) -> str:
    """Return " (`key`: first sentence of its description)" to append to an error, or "" without a description."""
    level = _level_at(path[:-1])
    sentence = _first_sentences(level.section).get(str(path[-1])) if path and not level.has_names else None
    return f" (`{path[-1]}`: {sentence})" if sentence else ""


@cache
def _first_sentences(section: type[Section]) -> dict[str, str]:
    texts = section.descriptions()
    return {
        field.alias or name: texts.get(name, "").partition(". ")[0].removesuffix(".")
        for name, field in section.model_fields.items()
    }


def _punctuation(document: Document, path: KeyPath, known: list[str]) -> str:
    """Explain an accidental key caused by wrong punctuation, as in `{above 7}` or `{equals: open, ajar}`."""
    node, section = document.node_at(path), document.node_at(path[:-1])
    if node is None or section is None or node.raw != "":
        return ""
    if (found := _KEY_AND_VALUE.match(str(path[-1]))) and found[1] in known:
        return MISSING_COLON.format(found[1])
    siblings = list(section.value)
    before = [key for key in siblings[: siblings.index(path[-1])] if key in known]
    if not before or section.value[before[-1]].mark.line != node.mark.line:
        return ""
    key = before[-1]
    takes_list = any(get_origin(kind) is list for kind in types_by_key(_level_at(path[:-1]).section)[key])
    remedy = "write several values as [a, b]" if takes_list else "it takes a single value"
    return f"the comma ends the value of `{key}`, so this is read as a key; {remedy}"


def _other_place(document: Document, path: KeyPath) -> str:
    """Return where an unknown key belongs, trying the nearest levels first; or ""."""
    key, level = str(path[-1]), _level_at(path[:-1])
    if places := _places_of(key, level):
        if places == "topics":
            return "it belongs in an entry of `topics`: add it to each entry that needs it"
        parent = places.partition(" or ")[0].split(".")
        if _has_braces(document, path[:-1]) or _has_braces(document, (*path[:-1], *parent)):
            return f"it belongs in {places}: write `{parent[-1]}: {{{key}: ...}}`"
        return f"it belongs in {places}: indent it below that key"
    return _further_out(path, is_in_braces=_has_braces(document, path[:-1])) or _misplaced_name(document, path)


def _has_braces(document: Document, path: KeyPath) -> bool:
    node = document.node_at(path)
    return node is not None and node.has_braces


def _further_out(path: KeyPath, *, is_in_braces: bool = False) -> str:
    for length in reversed(range(len(path) - 1)):
        if isinstance(path[length], str) and path[-1] in _level_at(path[:length]).known:
            remedy = "move it out of these braces" if is_in_braces else "indent it as far as that key"
            return f"`{path[-1]}` belongs beside `{path[length]}`: {remedy}"
    return ""


def _misplaced_name(document: Document, path: KeyPath) -> str:
    """Return advice if an unknown key names a field, listener, bridge or sink that is indented wrongly, or ""."""
    node, level = document.node_at(path), _level_at(path[:-1])
    if node is None or not isinstance(node.value, dict) or not node.value or nearest(str(path[-1]), level.known):
        return ""
    if _level_at(path[:-2]).has_names and node.value.keys() <= set(level.known):
        return f"if it is one of the `{path[-3]}`, indent it as far as `{path[-2]}`"
    for key in level.section.subsections():
        inner = level.below(key)
        if inner.has_names and node.value.keys() <= set(inner.below(_NAME).known):
            parent = "that key" if document.node_at((*path[:-1], key)) else f"a new line `{key}:`"
            return f"if it is one of the `{key}`, indent it below {parent}"
    return ""


def _key_as_name(path: KeyPath) -> str:
    """Return advice if a known key is written where a name is expected, like `alarm` directly in `fields`, or ""."""
    if _level_at(path[:-1]).has_names and path[-1] in _level_at(path).known:
        *_, names, key = path
        return f"`{key}` is read as the name of one of the `{names}`; indent it below a name: {names}.{_NAME}.{key}"
    return ""


def _missing_parent(level: _Level, item: object) -> str:
    """Return advice if a list lacks its parent key, such as access rules in `auth` without `acl:`, or ""."""
    if isinstance(item, dict) and not item.keys() <= set(level.known):
        for key in level.section.subsections():
            if item.keys() <= set(level.below(key).known):
                return f"the line `{key}:` is missing above these items"
    return ""


def section_advice(path: KeyPath, given: object) -> str:
    """Return advice for a list or scalar that was written where the schema expects a section, or ""."""
    level = _level_at(path)
    if _level_at(path[:-1]).has_names and (advice := _key_as_name(path) or _further_out(path)):
        return advice
    if _level_at(path[:-1]).has_names and path[-1] == "name":
        return "the name itself is the key, as in `temp: {unit: C}`"
    if _level_at(path[:-1]).has_names and (places := _places_of(str(path[-1]), _Level(ConfigFile))):
        return f"`{path[-1]}` is a key of {places}; check the indentation of this line and those above"
    if level.has_names:
        return "give each one a name as its key, without '-' or [...]"
    if isinstance(given, str) and (found := _KEY_AND_VALUE.match(given)) and found[1] in level.known:
        return f"write {{{found[1]}: ...}}"
    if isinstance(given, str) and level.section is TopicSection:
        return MISSING_TOPIC
    if isinstance(given, list) and any(isinstance(item, dict) for item in given):
        return _missing_parent(level, given[0]) or "write all its keys together, without '-' or [...]"
    required = [field.alias or name for name, field in level.section.model_fields.items() if field.is_required()]
    shown = list(dict.fromkeys(required + level.known))[
        : len(required) + _SHOWN_OPTIONAL_KEYS if required else _SHOWN_KEYS
    ]
    or_none = ", or leave the key out" if given in (False, "no", "off", "none") else ""
    return f"write {{KEY: VALUE}}, with keys such as {', '.join(shown)}{or_none}" if shown else ""
