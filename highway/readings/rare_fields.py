"""Find the payloads that contain rare fields, among millions of payloads with only common fields."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

from . import senml
from .decoding import MAX_LISTED_DEPTH, MAX_LISTED_ITEMS, parse_payloads

type _Kind = tuple[tuple[str | int, ...], type]  # the keys that lead to a value, and its type

RARE_EXAMPLES = 200  # the number of values from which a field's type is guessed
_GROUP_PAYLOADS = 256
_MAX_KINDS = 100_000  # limits the memory for counting (path, type) pairs


def with_rare_fields(batches: Iterable[Sequence[bytes]]) -> Iterator[Any]:
    """Yield parsed payloads that include the first RARE_EXAMPLES values of each field."""
    seen: Counter[_Kind] = Counter()
    for payloads in batches:
        for start in range(0, len(payloads), _GROUP_PAYLOADS):
            contents = parse_payloads(payloads[start : start + _GROUP_PAYLOADS])
            rare = [(kind, count) for kind, count in _kinds_in(contents, ()) if seen[kind] < RARE_EXAMPLES]
            for kind, count in rare if len(seen) < _MAX_KINDS else ():
                seen[kind] += count
            if rare:
                yield from contents


def _kinds_in(values: Sequence[Any], keys: tuple[str | int, ...]) -> Iterator[tuple[_Kind, int]]:
    """Yield ((path, type), count) for the values and their nested members. Works on whole columns for speed."""
    types = list(map(type, values))
    distinct = set(types)
    for one in distinct:
        yield (keys, one), types.count(one)
    if len(keys) >= MAX_LISTED_DEPTH or distinct.isdisjoint((dict, list)):
        return
    by_names: defaultdict[tuple[str | int, ...], list[Iterable[Any]]] = defaultdict(list)
    for members in values if distinct == {dict} else map(_members_of, values):
        by_names[tuple(members)].append(members.values())
    for names, rows in by_names.items():
        for name, column in zip(names, zip(*rows, strict=True), strict=True):
            yield from _kinds_in(column, (*keys, name))


def _members_of(value: Any) -> dict[Any, Any]:
    if isinstance(value, list):  # take one item beyond the limit to detect a longer list, which becomes a field itself
        named: dict[Any, Any] = senml.values_of(value)
        return named or dict(enumerate(islice(value, MAX_LISTED_ITEMS + 1)))
    return value if isinstance(value, dict) else {}
