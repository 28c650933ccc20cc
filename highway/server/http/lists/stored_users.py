"""Search the stored users by name and by claim, for questions such as "who owns this device?".

There is no index, which would need memory for every value. A search reads all records, and yields to the event loop
meanwhile.
"""

from collections.abc import Iterable
from typing import NamedTuple

from aiohttp import web

from highway.broker.access.stored_users import claims_in
from highway.foundations.turns import in_turns
from highway.server.http.openapi import query

from .listing import searching

PARAMETERS = (
    query("claim", "Only users that have this claim"),
    query("value", "Only users that have exactly this value, in `claim` or else in any claim"),
    searching("name or a value of a claim"),
)


class UserSearch(NamedTuple):
    """The conditions of a request, all of which a user must meet."""

    claim: str | None = None
    value: str | None = None
    text: str = ""  # casefolded

    @classmethod
    def of(cls, request: web.Request) -> UserSearch:
        return cls(request.query.get("claim"), request.query.get("value"), request.query.get("search", "").casefold())

    async def names_in(self, records: Iterable[tuple[str, bytes]]) -> list[str]:
        """Return the names of the matching users. `records` are those of `StoredUsers.records`."""
        return [
            name async for name, record in in_turns(records) if self._has_value(record) and self._has_text(name, record)
        ]

    def _has_value(self, record: bytes) -> bool:
        if self.value is None:
            return self.claim is None or self.claim in claims_in(record)
        if not _may_contain(record.decode(), self.value):
            return False
        claims = claims_in(record)
        return any(self.value in values for claim, values in claims.items() if self.claim in (None, claim))

    def _has_text(self, name: str, record: bytes) -> bool:
        if self.text in name.casefold():
            return True
        if not _may_contain(record.decode().casefold(), self.text):
            return False
        return any(self.text in value.casefold() for values in claims_in(record).values() for value in values)


def _may_contain(json_text: str, text: str) -> bool:
    """Return whether a string in the JSON may contain `text`. This is much cheaper than parsing the JSON."""
    return text in json_text or "\\" in json_text
