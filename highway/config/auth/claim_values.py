"""Check the stored claims that an operator gives as JSON, in a request or to a command."""

import json
import re
from collections.abc import Collection, Iterable

from highway.broker.access.claims import Selected, as_text, is_fit

_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f]")  # such as the end of a line from a file
_QUOTED_CHARS = 80


def parse_values(given: object) -> Selected:
    """Return each claim's values as texts. A single value stands for a list. Raises ValueError."""
    if not isinstance(given, dict):
        raise ValueError('claims must be a JSON object, such as {"devices": ["p1", "p2"]}')  # noqa: TRY004  input
    claims = {}
    for claim, one_or_many in given.items():
        values = one_or_many if isinstance(one_or_many, list) else [one_or_many]
        claims[claim] = [_checked_text(claim, value) for value in values]
    return claims


def _checked_text(claim: str, value: object) -> str:
    text = as_text(value)
    if is_fit(text) and not _CONTROL_CHARACTER.search(text):
        return text
    shown = "a nested list or object" if isinstance(value, list | dict) else json.dumps(value)[:_QUOTED_CHARS]
    raise ValueError(
        f"claim {claim[:_QUOTED_CHARS]!r}: {shown} can't be a topic level; give an integer, or a non-empty text without "
        "/ + # %, control characters or a leading $"
    )


def check_listed(claims: Iterable[str], listed: Collection[str]) -> None:
    """Raise ValueError unless all `claims` are among the `listed` names of `auth.stored_claims`."""
    for claim in claims:
        if claim not in listed:
            known = f"it has {', '.join(sorted(listed))}" if listed else "add that key, and run `highway reload`"
            raise ValueError(f"`auth.stored_claims` doesn't list {claim[:_QUOTED_CHARS]!r}; {known}")
