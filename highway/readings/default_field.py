"""Choose the field that a chart shows by default, from the newest readings of a topic."""

from collections import defaultdict
from statistics import median_low
from typing import Any

from highway.descriptions import Description

from . import variants
from .decoding import FieldReader, Rank, charted_fields, listed_fields, rank_of

_DECIDING_READINGS = 16  # the choice is final after this many readings with numbers
_USUAL_SHARE = 4  # a field can't be the default if another field is more than this many times as frequent


class DefaultField:
    """Chooses a topic's default chart field. Add readings, the newest first, until `is_decided` is true."""

    def __init__(self, description: Description) -> None:
        self._description = description
        self._charted = charted_fields(description)
        self._described = next(iter(self._charted), None)
        self._sent: set[str] = set()  # collects each payload's first `_charted` field that has a numeric value
        self._deciding = 0
        # Each field's position in the payloads examined so far.
        self._places: defaultdict[str, list[int]] = defaultdict(list)
        self._ranks: dict[str, Rank] = {}

    @property
    def is_decided(self) -> bool:
        return self._described in self._sent or self._deciding >= _DECIDING_READINGS

    @property
    def has_numbers(self) -> bool:
        return self._deciding > 0

    def add(self, content: Any, time_ms: int) -> None:
        """Add the parsed payload of a reading."""
        if self.is_decided:
            return
        description = variants.at(self._description, time_ms)
        readers = ((name, FieldReader(name, description)) for name in self._charted)
        if first := next((name for name, reader in readers if reader.level(reader.find(content)) is not None), None):
            self._sent.add(first)
            self._deciding += 1
            return
        fields = list(listed_fields(content, description))
        ranks = {field: rank for field, value in fields if (rank := rank_of(field, value, time_ms)) is not None}
        if not ranks:
            return
        self._deciding += 1
        # Record the positions of all fields, so that a field which is sometimes null doesn't look rare.
        for place, (field, _) in enumerate(fields):
            self._places[field].append(place)
        for field, rank in ranks.items():
            self._ranks[field] = min(rank, self._ranks.get(field, rank))

    @property
    def name(self) -> str | None:
        """The default field: the first configured field that the topic sends, else a frequent field with the best rank.

        Among fields of equal rank, the one that usually comes first in the payload wins.
        """
        if self._sent or not self._ranks:
            return next((name for name in self._charted if name in self._sent), self._described)
        most = max(len(self._places[field]) for field in self._ranks)
        usual = [field for field in self._ranks if len(self._places[field]) * _USUAL_SHARE >= most]
        return min(usual, key=lambda field: (self._ranks[field], median_low(self._places[field]), field))
