"""The claims of a stored user, which access rules name as `stored.NAME`.

Unlike a token's claims, they change while their user is connected or offline. Sessions and wills therefore store no copy.
They only grant: the configuration refuses a deny rule that uses them, so a user whose claims are missing, for example
after a restore, can't gain access by that.

Each value has a start. A subscription gets a message that was stored before the start only with the permission `replay`.
Otherwise a session that was offline or paused would get the readings of a device's other owner.
"""

from collections.abc import Iterable, Iterator
from itertools import islice, product

from .claims import MAX_FILTERS, Selected, filters_for, names_in

PREFIX = "stored."
ALWAYS = 0  # the start of a value that covers all stored messages


class StoredClaims(dict[str, dict[str, int]]):
    """The start of each value as a commit time, by claim and value. The names have no prefix. Don't modify it.

    Functions that take a token's claims also take this class, and tell the two apart by their type.
    """

    __slots__ = ()

    def as_lists(self) -> Selected:
        """Return the values of each claim, without their starts."""
        return {claim: list(starts) for claim, starts in self.items()}

    def adding(self, added: Selected, start_ms: int) -> StoredClaims:
        """Return a copy with more values. A value that exists already keeps the earlier of its two starts."""
        claims = StoredClaims({claim: dict(starts) for claim, starts in self.items()})
        for claim, values in added.items():
            for value in values:
                starts = claims.setdefault(claim, {})
                starts[value] = min(start_ms, starts.get(value, start_ms))
        return StoredClaims({claim: dict(sorted(claims[claim].items())) for claim in sorted(claims)})

    def without(self, removed: Selected) -> StoredClaims:
        """Return a copy without some values. A claim ends with its last value."""
        claims = StoredClaims()
        for claim, starts in self.items():
            unwanted = set(removed.get(claim, ()))
            if kept := {value: start_ms for value, start_ms in starts.items() if value not in unwanted}:
                claims[claim] = kept
        return claims

    def fill(self, topic_filter: bytes, required: Iterable[tuple[str, str]]) -> Iterator[tuple[bytes, int]]:
        """Yield the filters that an allow rule stands for, each with the latest start of the values that it needs.

        `required` has the (name, value) pairs of the rule's key `claims`.
        """
        required_ms = ALWAYS
        for name, value in required:
            start_ms = self._starts_of(name).get(value)
            if start_ms is None:
                return
            required_ms = max(required_ms, start_ms)

        names = names_in(topic_filter)
        combinations = product(*(self._starts_of(name).items() for name in names))
        for combination in islice(combinations, MAX_FILTERS):
            values = {name: [value] for name, (value, _) in zip(names, combination, strict=True)}
            latest_ms = max([required_ms, *(start_ms for _, start_ms in combination)])
            for filled in filters_for(topic_filter, values, allow=True):
                yield filled, latest_ms

    def _starts_of(self, name_in_rule: str) -> dict[str, int]:
        if not name_in_rule.startswith(PREFIX):
            return {}  # only tokens have this claim
        return self.get(name_in_rule.removeprefix(PREFIX), {})
