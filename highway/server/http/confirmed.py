"""Limit a deletion to the items that an operator has seen and confirmed, because more may match by then."""

from aiohttp import web
from pydantic import TypeAdapter, ValidationError

from .openapi import FLAG, TEXT, query
from .problems import Problem
from .routes.records import parse_flag

# The parameter keeps a request whose body got lost from deleting everything that matches.
LISTED = query("listed", "Only those whose `id` is in the body, which is a JSON list", FLAG)
LISTED_IDS = {"application/json": {"schema": {"type": "array", "items": TEXT}}}
_MAX_BODY_MIB = 32  # more than a million ids


async def listed_ids(request: web.Request) -> set[str] | None:
    """Return the ids to which a request is limited, or None if it isn't. Raises Problem."""
    if not parse_flag(request, "listed"):
        return None
    try:
        body = await request.clone(client_max_size=_MAX_BODY_MIB << 20).read()
        return TypeAdapter(set[str]).validate_json(body)
    except web.HTTPRequestEntityTooLarge:
        raise Problem(413, "too many ids", f"the list has more than {_MAX_BODY_MIB} MiB; narrow the filter") from None
    except ValidationError:
        raise Problem(400, "bad ids", "with listed=true, the body must be a JSON list of ids") from None
